-- What the libraries call. Every role may call these functions, because they run with the privileges of their caller, who needs
-- those for `fence`.

-- A shared lease permits no change, so it leaves `leasehold.fenced` as another lease has set it. Readers share their token, so a
-- lock shows `wait_for_holder` which client this transaction belongs to.
create or replace function leasehold.fence_shared_lease(resource text, token bigint, client text) returns void
language plpgsql as $$
declare
  fenced text := coalesce(nullif(current_setting('leasehold.fenced', true), ''), 'shared');
  reader bigint := hashtextextended(coalesce(client, pg_backend_pid()::text), 7301);
begin
  perform set_config('leasehold.reader', reader::text, true), pg_try_advisory_xact_lock_shared(reader);
  perform leasehold.fence(resource, token, 0::bigint);
  perform set_config('leasehold.reader', '', true), set_config('leasehold.fenced', fenced, true);
end $$;

-- `leases` is JSON: [{"resource": "account/7", "token": 33, "ttl_ms": 30000, "is_shared": false}].
-- A library adds "has_begun": true if its driver proves that the connection is in a transaction block, and its "client" id to a
-- shared lease. Returns null, or the prefixes for `prune_at_commit` as a JSON array, the shortest first.
create or replace function leasehold.fence_leases(leases text) returns text
language plpgsql as $$
declare
  list jsonb := leases;
  lease jsonb;
  ignored text;
begin
  for at in 0 .. jsonb_array_length(list) - 1 loop
    lease := list -> at;
    if set_config('leasehold.ttl', (lease ->> 'ttl_ms') || 'ms', true) is not null and lease -> 'is_shared' = 'true' then
      perform leasehold.fence_shared_lease(lease ->> 'resource', (lease ->> 'token')::bigint, lease ->> 'client');
    else
      -- This makes `fence` skip the check of the commit, which takes a tenth of a short transaction.
      ignored := case when lease -> 'has_begun' = 'true' then set_config('leasehold.fenced', pg_current_xact_id()::text, true) end;
      ignored := leasehold.fence(lease ->> 'resource', (lease ->> 'token')::bigint, 0::bigint)::text;
    end if;
  end loop;
  return nullif(current_setting('leasehold.prune_prefixes', true), '');
end $$;

-- Follows each failed fence, so that a program that catches the error cannot commit.
create or replace function leasehold.abort_transaction(reason text) returns text
language plpgsql as $$
begin
  raise exception 'the transaction is aborted, because its fence has failed: %', reason using errcode = 'LH009';
end $$;
