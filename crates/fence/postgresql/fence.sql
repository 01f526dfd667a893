-- Rejects invalid arguments of `fence`, a read-only transaction, and a token that is more than a day ahead of the clock. Such a
-- token would lock out all holders until then. Tokens grow by 2^20 a second.
--
-- A cluster can be ahead of the clock. The floors then show that, or `prune_horizon`, which is a token that was accepted before.
create or replace function leasehold.check_unusual_call(resource text, token bigint, sequence bigint) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if (octet_length(resource) between 1 and 256 and token > 0 and sequence >= 0) is not true then
    raise exception using errcode = 'invalid_parameter_value', message = case
      when (token > 0) is not true then format('token: got %s, expected the token of a lease', coalesce(token::text, 'null'))
      when (sequence >= 0) is not true then format('sequence: got %s, expected 0 or more', coalesce(sequence::text, 'null'))
      else 'resource: expected a name of 1 to 256 bytes' end;
  elsif current_setting('transaction_read_only') = 'on' then
    raise exception 'cannot fence %, because the fence must record its token, and %', resource,
      case when pg_is_in_recovery() then 'this server is a read-only standby' else 'this transaction is read-only' end
      using errcode = 'LH007', hint = 'Use a read-write transaction on the primary, even if you only read.';
  elsif token - 86400 * 2 ^ 20 > greatest(date_part('epoch', clock_timestamp()) * 2 ^ 20, pg_sequence_last_value('leasehold.floor'),
                                          pg_sequence_last_value('leasehold.highest_prefix_floor'),
                                          pg_sequence_last_value('leasehold.prune_horizon')) then
    raise exception 'token % of % is more than a day ahead of the clock of this database, so it is probably mistyped', token, resource
      using errcode = 'LH008', hint = 'If your cluster really issues such tokens, call leasehold.raise_floor with the token of a new lease.';
  end if;
end $$;

-- Raises the high-water mark of a resource, and so fences all changes in this transaction.
--
-- A write that may be retried needs a sequence number: 1 for the first write under a token, then 2 and so on. If a write with the
-- same token and sequence was committed before, the result is false, and the transaction must change nothing, whatever its other
-- fences return. Errors: LH001 (old token), LH002 (old sequence), LH003 (token below the floor), LH004 (a repeated write has
-- changed a protected table), LH005 (autocommit), LH007 (read-only transaction), LH008 (token from the future), and those of
-- `wait_for_holder`. Above read committed, also 40001 if the mark has changed or was pruned after the snapshot: retry.
--
-- The messages of LH001 and LH003 end with a tag for the libraries, because every driver passes a message on.
--
-- Each call takes two advisory locks. So `max_locks_per_transaction` limits a transaction to a few thousand resources.
--
-- The usual path runs few expressions, because PL/pgSQL sets up each of them again in each transaction. The settings contain the id
-- of their transaction, so that a value from an earlier one is ignored.
create or replace function leasehold.fence(resource text, token bigint, sequence bigint default 0) returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
declare
  ttl text := nullif(current_setting('leasehold.ttl', true), ''); -- Only `fence_leases` sets it.
  is_new boolean; -- Null unless this call has raised the mark.
  this text;
  fenced text;
  mark_token bigint;
  mark_sequence bigint;
  floor bigint;
  last_prune xid8;
  ignored text; -- `perform` would run a whole query.
begin
  if (octet_length(resource) between 1 and 256 and sequence >= 0 and current_setting('transaction_read_only') = 'off'
      and token > 0 and (token >> 20) - 86400 <= date_part('epoch', now())) is not true then
    perform leasehold.check_unusual_call(resource, token, sequence);
  end if;
  -- Otherwise a failover could lose the mark after the commit was acknowledged.
  if current_setting('synchronous_commit') in ('off', 'local') then
    ignored := set_config('synchronous_commit', 'on', true);
  end if;
  -- A paused holder must not keep its locks. An hour or more counts as no limit, because a hosted service can default to a day.
  if current_setting('idle_in_transaction_session_timeout') = '0' then
    ignored := set_config('idle_in_transaction_session_timeout', coalesce(ttl, '30s'), true);
  elsif current_setting('idle_in_transaction_session_timeout')::interval >= coalesce(ttl, '1h')::interval then
    ignored := set_config('idle_in_transaction_session_timeout', coalesce(ttl, '30s'), true);
  end if;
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
      raise exception 'fencing token % of % is below the floor %, which a restore, a prune or a truncate has set [leasehold LH003 token=% limit=%]',
        token, resource, floor, token, floor using errcode = 'LH003', hint = 'Acquire a new lease.';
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
    if is_new and ttl is not null then
      -- A prime, so that each prefix gets its turn if the names alternate.
      if nextval('leasehold.new_marks') % 1009 = 0 then
        perform leasehold.begin_prune(resource, token);
      end if;
    end if;
    this := pg_current_xact_id();
    fenced := current_setting('leasehold.fenced', true);
    if fenced = this then
      return true;
    elsif fenced is distinct from 'shared' then
      insert into leasehold.commit_check values (statement_timestamp());
    end if;
    return set_config('leasehold.fenced', this, true) is not null;
  end if;

  select m.token, m.sequence into strict mark_token, mark_sequence from leasehold.mark as m where m.resource = fence.resource;
  if token < mark_token then
    raise exception 'stale fencing token % of % (highest seen: %) [leasehold LH001 token=% limit=%]',
      token, resource, mark_token, token, mark_token using errcode = 'LH001', hint = case
        when date_part('epoch', clock_timestamp()) + 60 between token >> 20 and mark_token >> 20
        then 'The highest token is ahead of the clock. If it was mistyped, run `leasehold data reset-mark RESOURCE --database URL`.'
        else 'The lease was lost. Roll back, and acquire a new one.' end;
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
