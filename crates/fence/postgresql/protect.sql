-- The triggers of a protected table. For a statement, this function notes that the transaction may change rows. The trigger for
-- rows runs only without that note, and refuses. So a statement that changes no row, such as most cascades, needs no fence.
create or replace function leasehold.refuse_unfenced() returns trigger
language plpgsql as $$
declare
  -- The settings contain the id of their transaction, so that a value from an earlier one is ignored.
  this text := pg_current_xact_id();
begin
  if current_setting('leasehold.repeated', true) = this then
    raise exception 'table % cannot change, because leasehold.fence() has returned false in this transaction', tg_relid::regclass
      using errcode = 'LH004', hint = 'The write was committed before. End the transaction without a change.';
  elsif current_setting('leasehold.fenced', true) = this then
    this := set_config('leasehold.changed', this, true);
  elsif nullif(current_setting('leasehold.maintenance', true), '')::boolean then
    this := set_config('leasehold.changed', this, true);
  elsif tg_argv[0] = 'rows are checked' and tg_op <> 'TRUNCATE' then
    this := set_config('leasehold.changed', '', true); -- Maintenance mode may have ended within this transaction.
  else
    raise exception 'table % can change only after leasehold.fence() has succeeded in the same transaction', tg_relid::regclass
      using errcode = 'LH004', hint = 'Fence an exclusive lease or a slot. Under autocommit, put the fence and the change between begin and commit.'
        || ' For a migration or a data fix, run set local leasehold.maintenance = on.'
        || case when tg_op = 'INSERT' then ' If new rows need no lease, call leasehold.protect with allow_inserts => true.' else '' end;
  end if;
  return null;
end $$;

-- Refuses changes to a table unless `fence` has returned true, and never false, in the same transaction. This guards against
-- drivers that continue after an error, and code that omits the fence. With `allow_inserts`, new rows need no fence. Call it again
-- to change that, after adding a partition or a child table, or after attaching this table to another one.
--
-- The setting `leasehold.maintenance = on` lifts the protection for one transaction or session.
--
-- It stops mistakes, not attacks: see docs/threats.md. It does not check which resource was fenced, and it forgets a fence that
-- was rolled back to a savepoint. So fence several resources in one statement, which fails as a whole:
--
--   select leasehold.fence('account/7', 33), leasehold.fence('account/8', 34);
create or replace function leasehold.protect(target regclass, allow_inserts boolean default false) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  is_partitioned boolean := (select relkind = 'p' from pg_class where oid = target);
  -- A partitioned table passes this trigger on to its partitions, also to later ones. A detached partition loses it. So each
  -- partition also gets a trigger of its own, with another name.
  found_trigger pg_trigger := (select t from pg_trigger as t where tgrelid = target and tgname = 'leasehold_fence_rows');
begin
  execute format('create or replace trigger leasehold_fence before insert or update or delete or truncate on %s '
                 'for each statement execute function leasehold.refuse_unfenced(''rows are checked'')', target);
  if found_trigger.tgparentid <> 0 and allow_inserts and found_trigger.tgtype & 4 > 0 then
    raise exception '% cannot allow inserts, because it is a partition of a table that refuses them', target
      using errcode = 'invalid_parameter_value', hint = 'Call leasehold.protect for the partitioned table.';
  elsif found_trigger.tgparentid = 0 and not is_partitioned then
    execute format('drop trigger leasehold_fence_rows on %s', target); -- From the schema of 0.1.0.
  end if;
  if not is_partitioned or coalesce(found_trigger.tgparentid, 0) = 0 then
    execute format('create or replace trigger %s after %s update or delete on %s for each row '
                   'when (current_setting(''leasehold.changed'', true) is distinct from pg_current_xact_id()::text) '
                   'execute function leasehold.refuse_unfenced()',
                   case when is_partitioned then 'leasehold_fence_rows' else 'leasehold_fence_own_rows' end,
                   case when allow_inserts then '' else 'insert or' end, target);
  end if;
  perform leasehold.protect(inhrelid::regclass, allow_inserts) from pg_inherits where inhparent = target;
end $$;

-- Undoes `protect`, also for partitions and child tables.
create or replace function leasehold.unprotect(target regclass) returns void
language plpgsql set search_path = pg_catalog, pg_temp set client_min_messages = warning as $$
begin
  execute format('drop trigger if exists leasehold_fence_rows on %1$s; drop trigger if exists leasehold_fence_own_rows on %1$s; '
                 'drop trigger if exists leasehold_fence on %1$s', target);
  perform leasehold.unprotect(inhrelid::regclass) from pg_inherits where inhparent = target;
end $$;

drop function if exists leasehold.protect(regclass); -- From the schema of 0.1.0.
