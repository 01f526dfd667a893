-- Waits for the transaction that has fenced this resource. Ends it if its token is older, and if `patience` has passed since this
-- call began, or since that transaction last began or ended a statement.
-- The idle timeout alone is not enough, because it does not run during a statement, a COPY or a
-- large result, nor between the two round trips in which some drivers send one statement.
create or replace function leasehold.wait_for_holder(resource text, token bigint, patience interval) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  key bigint := hashtextextended(resource, 7300);
  began timestamptz := clock_timestamp();
  own_timeout text := current_setting('lock_timeout');
  deadline timestamptz := began + nullif(own_timeout::interval, '0');
  holder integer;
begin
  loop
    -- `fence` locks `token # key`. With this key, the holder's other locks give random numbers, which are far from any token.
    select pid into holder
      from (select pid, mode, (classid::bigint << 32 | objid::bigint) # key as number from pg_locks
             where locktype = 'advisory' and objsubid = 1 and granted
               and database = (select oid from pg_database where datname = current_database())) as locks
     group by pid having bool_or(number = 0)
        and max(number) filter (where mode = 'ShareLock' and number > 0 and number::numeric - token < 2 ^ 48) < token;
    -- That time is null unless the owner of this function has the role pg_read_all_stats.
    perform pg_stat_clear_snapshot();
    if least(began, (select state_change from pg_stat_get_activity(holder) where pid = holder)) + patience > clock_timestamp() then
      holder := null;
    end if;
    begin
      if pg_terminate_backend(holder) then
        raise log 'leasehold.fence has ended process %, an old holder of %', holder, resource;
      end if;
    exception when insufficient_privilege then
      raise exception 'process %, an old holder of %, has kept its transaction open for %, and role % may not end it',
        holder, resource, patience, current_user using errcode = 'lock_not_available',
        hint = format('Run select pg_terminate_backend(%s). To let the fence do that, grant pg_signal_backend to %I.', holder, current_user);
    end;
    begin
      perform set_config('lock_timeout', greatest(ceil(1000 * extract(epoch from least(patience / 4, '1s', deadline - clock_timestamp()))), 1)::text, true);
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

-- Raises the high-water mark of a resource, and so fences all changes in this transaction.
--
-- A write that may be retried needs a sequence number: 1 for the first write under a token, then 2 and so on. If a write with the
-- same token and sequence was committed before, the result is false, and the transaction must change nothing, whatever its other
-- fences return. Errors: LH001 (old token), LH002 (old sequence), LH003 (token below the floor), LH004 (a repeated write has
-- changed a protected table), LH005 (autocommit). Above read committed, also 40001 if the mark has changed or was pruned after
-- the snapshot: retry.
--
-- Each call takes two advisory locks. So `max_locks_per_transaction` limits a transaction to a few thousand resources.
--
-- The usual path has few statements, because PL/pgSQL sets up each of them again in each transaction. The settings contain the id
-- of their transaction, so that a value from an earlier one is ignored.
create or replace function leasehold.fence(resource text, token bigint, sequence bigint default 0) returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
declare
  ttl text := nullif(current_setting('leasehold.ttl', true), ''); -- Only `fence_leases` sets it.
  is_new boolean; -- Null unless this call has raised the mark.
  mark_token bigint;
  mark_sequence bigint;
  floor bigint;
  last_prune xid8;
  ignored text; -- `perform` would run a whole query.
begin
  if (octet_length(resource) between 1 and 256 and token > 0 and sequence >= 0) is not true then
    raise exception using errcode = 'invalid_parameter_value', message = case
      when (token > 0) is not true then format('token: got %s, expected the token of a lease', coalesce(token::text, 'null'))
      when (sequence >= 0) is not true then format('sequence: got %s, expected 0 or more', coalesce(sequence::text, 'null'))
      else 'resource: expected a name of 1 to 256 bytes' end;
  end if;
  -- Otherwise a failover could lose the mark after the commit was acknowledged.
  if current_setting('synchronous_commit') in ('off', 'local') then
    ignored := set_config('synchronous_commit', 'on', true);
  end if;
  -- A paused holder must not keep its locks. An hour or more counts as no limit, because a hosted service can default to a day.
  ignored := case when (nullif(current_setting('idle_in_transaction_session_timeout'), '0')::interval < coalesce(ttl, '1h')::interval) is not true
                  then set_config('idle_in_transaction_session_timeout', coalesce(ttl, '30s'), true) end;
  -- The first lock shows the token to `wait_for_holder`. Stores test the second one, so that their group commits do not block on a
  -- transaction that is inserting the same mark.
  if pg_try_advisory_xact_lock_shared(token # hashtextextended(resource, 7300)) is null
     or not pg_try_advisory_xact_lock(hashtextextended(resource, 7300)) then
    perform leasehold.wait_for_holder(resource, token, coalesce(ttl, '30s')::interval);
  end if;
  -- An upsert takes no predicate locks, so serializable transactions on different resources do not abort each other. It locks the
  -- row even if it changes nothing. That makes a retried write wait until the original commit is durable.
  insert into leasehold.mark as m (resource, token, sequence) values (fence.resource, fence.token, fence.sequence)
    on conflict (resource) do update
    set token = fence.token,
        sequence = case when fence.token > m.token or fence.sequence > 0 then fence.sequence else greatest(m.sequence, 0) end,
        store_sequence = case when fence.token > m.token then 0 else m.store_sequence end
    where m.token < fence.token or m.token = fence.token and (fence.sequence = 0 or m.sequence < fence.sequence)
    returning m.xmax = 0 into is_new;

  if token < greatest(pg_sequence_last_value('leasehold.floor'), pg_sequence_last_value('leasehold.highest_prefix_floor')) then
    select greatest(max(p.floor), pg_sequence_last_value('leasehold.floor')) into floor from leasehold.prefix_floor as p
     where p.floor > fence.token and starts_with(fence.resource, p.prefix);
    if token < floor then
      raise exception 'token % of % is below the floor %, which a restore, a prune or a truncate has set', token, resource, floor
        using errcode = 'LH003', hint = 'Acquire a new lease.';
    end if;
    last_prune := pg_sequence_last_value('leasehold.last_prune')::text;
    if current_setting('transaction_isolation') in ('repeatable read', 'serializable')
       and not pg_visible_in_snapshot(last_prune, pg_current_snapshot()) then
      -- This snapshot can miss a floor. But an insert finds every row, and fails with 40001 if that row is newer than the snapshot.
      begin
        -- Fails if this server has not reached that id. It then comes from the dump of another server, and no prune has run since.
        ignored := pg_xact_status(last_prune);
        insert into leasehold.prefix_floor select left(fence.resource, n), 0 from generate_series(0, length(fence.resource)) as n
          on conflict do nothing;
        raise exception using errcode = 'LH000';
      exception when sqlstate 'LH000' or invalid_parameter_value then
        null; -- The exception has undone the insert.
      end;
    end if;
  end if;

  if is_new is not null then
    if coalesce(current_setting('leasehold.fenced', true), '') not in (pg_current_xact_id()::text, 'shared') then
      insert into leasehold.commit_check values (statement_timestamp());
    end if;
    -- A prime, so that each prefix gets its turn if the names alternate.
    if is_new and ttl is not null and nextval('leasehold.new_marks') % 1009 = 0 then
      perform leasehold.begin_prune(resource, token);
    end if;
    return set_config('leasehold.fenced', pg_current_xact_id()::text, true) is not null;
  end if;

  select m.token, m.sequence into strict mark_token, mark_sequence from leasehold.mark as m where m.resource = fence.resource;
  if token < mark_token then
    raise exception 'token % of % is old: %, a later one, has written since', token, resource, mark_token
      using errcode = 'LH001', hint = 'The lease was lost. Roll back, and acquire a new one.';
  elsif sequence < mark_sequence then
    raise exception 'write % under token % of % is old: write % was committed since', sequence, token, resource, mark_sequence
      using errcode = 'LH002', hint = 'Roll back. Number the writes under a token in their order.';
  elsif current_setting('leasehold.changed', true) = pg_current_xact_id()::text then
    raise exception 'write % under token % of % is a repeat, but this transaction has already changed a protected table',
      sequence, token, resource using errcode = 'LH004', hint = 'Roll back. Call all fences before the first change.';
  end if;
  ignored := set_config('leasehold.repeated', pg_current_xact_id()::text, true);
  return false;
end $$;

-- What the libraries call. `leases` is JSON: [{"resource": "account/7", "token": 33, "ttl_ms": 30000, "is_shared": false}].
-- A library adds "has_begun": true if its driver proves that the connection is in a transaction block.
-- Returns null, or the prefixes for `prune_at_commit` as a JSON array, the shortest first.
--
-- Every role may call this function, because it runs with the privileges of its caller, who needs those for `fence`.
create or replace function leasehold.fence_leases(leases text) returns text
language plpgsql as $$
declare
  list jsonb := leases;
  lease jsonb;
  fenced text;
  ignored text;
begin
  for at in 0 .. jsonb_array_length(list) - 1 loop
    lease := list -> at;
    -- A shared lease permits no change, so it leaves `leasehold.fenced` as another lease has set it.
    fenced := case when set_config('leasehold.ttl', (lease ->> 'ttl_ms') || 'ms', true) is not null and lease -> 'is_shared' = 'true'
                   then coalesce(nullif(current_setting('leasehold.fenced', true), ''), 'shared') end;
    -- This makes `fence` skip the check of the commit, which takes a tenth of a short transaction.
    ignored := case when fenced is null and lease -> 'has_begun' = 'true'
                    then set_config('leasehold.fenced', pg_current_xact_id()::text, true) end;
    if leasehold.fence(lease ->> 'resource', (lease ->> 'token')::bigint, 0::bigint) and fenced is not null then
      perform set_config('leasehold.fenced', fenced, true);
    end if;
  end loop;
  return nullif(current_setting('leasehold.prune_prefixes', true), '');
end $$;
