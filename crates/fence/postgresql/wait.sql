-- The transaction that has fenced the resource with this key, or nulls. `pid` is null for a prepared transaction.
--
-- `fence` locks `key` and `token # key`, and `fence_shared_lease` locks `reader`. With this key, the transaction's other locks give
-- random numbers, which are far from any token.
create or replace function leasehold.find_holder(key bigint, token bigint, reader bigint,
  out pid integer, out virtual_id text, out transaction_ids xid[], out is_older boolean, out is_same_holder boolean)
language sql set search_path = pg_catalog, pg_temp as $$
  select pid, virtualtransaction, array_agg(transactionid) filter (where locktype = 'transactionid'),
         max(number) filter (where mode = 'ShareLock' and number > 0 and number::numeric - token < 2 ^ 48) < token,
         bool_or(number = token) and (reader is null or bool_or(number = reader # key))
    from (select *, (classid::bigint << 32 | objid::bigint) # key as number from pg_locks
           where granted and (locktype = 'transactionid' or locktype = 'advisory' and objsubid = 1
                              and database = (select oid from pg_database where datname = current_database()))) as locks
   group by pid, virtualtransaction having bool_or(number = 0)
$$;

create or replace function leasehold.end_old_holder(pid integer, resource text, patience interval) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if pg_terminate_backend(pid) then
    raise log 'leasehold.fence has ended process %, an old holder of %', pid, resource;
  end if;
exception when insufficient_privilege then
  raise exception 'process %, an old holder of %, has kept its transaction open for %, and role % may not end it',
    pid, resource, patience, current_user using errcode = 'lock_not_available',
    hint = format('Run select pg_terminate_backend(%s). To let the fence do that, grant pg_signal_backend to %I.', pid, current_user);
end $$;

-- Waits for the transaction that has fenced this resource, but not indefinitely:
--
-- * If its token is older, ends it when `patience` has passed since this call began, or since that transaction last began or ended
--   a statement. The idle timeout alone is not enough, because it does not run during a statement, a COPY or a large result, nor
--   between the two round trips in which some drivers send one statement.
-- * If it belongs to the same holder, it may be waiting for this call. So this call fails before the idle timeout would end it.
-- * If it is prepared, only its coordinator may end it. This call fails when `patience` has passed since it was prepared.
create or replace function leasehold.wait_for_holder(resource text, token bigint, patience interval) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  key bigint := hashtextextended(resource, 7300);
  reader bigint := nullif(current_setting('leasehold.reader', true), '');
  began timestamptz := clock_timestamp();
  own_timeout text := current_setting('lock_timeout');
  deadline timestamptz := began + nullif(own_timeout::interval, '0');
  -- PostgreSQL looks for a deadlock only when a single wait has lasted for `deadlock_timeout`.
  usual_slice interval := current_setting('deadlock_timeout')::interval + '200ms';
  slice interval;
  holder record;
  activity record;
  prepared record;
  watched text;
  watched_since timestamptz;
  act_at timestamptz;
begin
  loop
    select * into holder from leasehold.find_holder(key, token, reader);
    if holder.virtual_id is distinct from watched then
      watched := holder.virtual_id;
      watched_since := clock_timestamp();
    end if;
    -- These columns are null unless the owner of this function has the holder's role, or pg_read_all_stats.
    perform pg_stat_clear_snapshot();
    select state_change, state = 'active' and wait_event is distinct from 'ClientWrite' as is_working into activity
      from pg_stat_get_activity(holder.pid) where pid = holder.pid;
    act_at := null;

    if holder.pid is null then
      select x.gid, x.prepared + patience as overdue_at into prepared from pg_prepared_xacts as x where x.transaction = any(holder.transaction_ids);
      act_at := prepared.overdue_at;
      if act_at <= clock_timestamp() then
        raise exception 'cannot fence %, because the prepared transaction % has fenced it, and is still open after %',
          resource, quote_literal(prepared.gid), patience using errcode = 'lock_not_available',
          hint = format('Let its transaction manager recover, or run commit prepared %1$L or rollback prepared %1$L.', prepared.gid);
      end if;
    elsif holder.is_older then
      act_at := least(began, activity.state_change) + patience;
      if act_at <= clock_timestamp() then
        perform leasehold.end_old_holder(holder.pid, resource, patience);
        act_at := null;
      end if;
    elsif holder.is_same_holder and activity.is_working is not true then
      act_at := coalesce(activity.state_change, watched_since) + 0.75 * current_setting('idle_in_transaction_session_timeout')::interval;
      if act_at <= clock_timestamp() then
        raise exception 'cannot fence %, because another transaction under the same lease, in process %, is still open and makes no progress',
          resource, holder.pid using errcode = 'LH010',
          hint = 'Transactions under one lease take turns, so do not nest them. Use the outer transaction, or commit it first.';
      end if;
    end if;

    slice := least(usual_slice, least(act_at, deadline) - clock_timestamp());
    begin
      perform set_config('lock_timeout', greatest(ceil(1000 * extract(epoch from slice)), 1)::text, true);
      perform pg_advisory_xact_lock(key);
      perform set_config('lock_timeout', own_timeout, true);
      return;
    exception when lock_not_available then
      if clock_timestamp() >= deadline then
        raise;
      end if;
    end;
  end loop;
end $$;
