-- Refuses all tokens below this one, on every resource. Call it after each restore of the database, with a token that was
-- acquired after the restore: the marks that were set after the backup are lost. It waits up to 10 seconds for open transactions.
-- If a store on this database has noticed the restore and is unbound, `leasehold data adopt` does the same.
--
-- Unlike `fence`, it accepts a token that is far ahead of the clock, because a cluster can be ahead through `--above`. To correct a
-- mistyped floor, run `leasehold data lower-floor --database URL`.
create or replace function leasehold.raise_floor(token bigint) returns void
language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = '10s' as $$
begin
  if token is null or token < 1 then
    raise exception 'token: got %, expected the token of a lease', token using errcode = 'invalid_parameter_value';
  end if;
  if current_setting('synchronous_commit') in ('off', 'local') then
    perform set_config('synchronous_commit', 'on', true);
  end if;
  lock table leasehold.mark in exclusive mode;
  perform from leasehold.store for update;
  perform setval('leasehold.floor', greatest(token, (select last_value from leasehold.floor)));
  -- Tokens follow the wall clock, with 2^20 of them in a second.
  if token > extract(epoch from clock_timestamp() + interval '24 hours') * (1 << 20) then
    raise warning 'the floor % is more than a day ahead of the clock; if it is mistyped, run `leasehold data lower-floor --database URL`', token;
  end if;
  -- Skips revisions, so that the store never reuses a version that a client read before the restore. The random part separates
  -- two restores of the same backup.
  update leasehold.store set first_revision = greatest(first_revision, (select max(revision) from leasehold.mark)) + (1::bigint << 40)
                                              + (random() * (1::bigint << 44))::bigint;
  -- A restored dump contains the transaction id of another server. No prune runs now, because the update has locked its row.
  perform setval('leasehold.last_prune', pg_current_xact_id()::text::bigint);
  -- Binds the store again, unless the token is obviously not new. The second update reads the `xmin` that the first has set,
  -- which is the id of this block's subtransaction.
  if raise_floor.token > (select coalesce(max(m.token), 0) from leasehold.mark as m) then
    update leasehold.binding as b set tables = l.tables, timeline = case when b.timeline is not null then l.timeline end
      from leasehold.location as l;
    update leasehold.binding set written_by = xmin;
  elsif exists (select from leasehold.binding) then
    raise warning 'a high-water mark is not below token %, so a store that is unbound stays unbound', raise_floor.token
      using hint = 'Use the token of a newly acquired lease, or run `leasehold data adopt`.';
  end if;
exception when lock_not_available then
  raise exception 'the floor was not raised, because a fenced transaction is still open'
    using errcode = 'lock_not_available', hint = 'End it (see pg_stat_activity), and call raise_floor again.';
end $$;
