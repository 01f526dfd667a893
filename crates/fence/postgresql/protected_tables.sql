
-- Gives the tables that 0.1.0 has protected today's triggers. Each table has a transaction of its own, and a short lock timeout,
-- because its writers wait while this step waits. With the old triggers, a table stays protected.
do $$ declare
  target pg_catalog.regclass;
  failure pg_catalog.text;
begin
  set local search_path = pg_catalog, pg_temp;
  -- Parents first, because `protect` includes their partitions.
  for target in
    select tgrelid from pg_trigger where tgfoid = 'leasehold.refuse_unfenced'::regproc and tgname = 'leasehold_fence' and tgnargs = 0
     order by (select count(*) from pg_partition_ancestors(tgrelid))
  loop
    for attempt in 1 .. 10 loop
      commit;
      set local search_path = pg_catalog, pg_temp;
      set local lock_timeout = '100ms';
      failure := null;
      begin
        perform leasehold.protect(target) from pg_trigger where tgrelid = target and tgname = 'leasehold_fence' and tgnargs = 0;
        exit;
      exception
        when lock_not_available or deadlock_detected then
          failure := sqlerrm;
          perform pg_sleep(0.2);
        when insufficient_privilege then
          failure := sqlerrm;
          exit;
      end;
    end loop;
    if failure is not null then
      raise warning 'table % stays protected, but still refuses statements that change no row: %', target, failure
        using hint = format('As its owner, run select leasehold.protect(%L).', target);
    end if;
  end loop;
end $$;
