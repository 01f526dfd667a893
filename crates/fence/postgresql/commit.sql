-- The first fence of a transaction inserts a row here, only to have a trigger run at the commit. So does a prune, without a time,
-- and the probe of `is_committing`, with an infinite time. The trigger deletes the row.
create unlogged table if not exists leasehold.commit_check (fenced_at timestamptz) with (vacuum_truncate = off);

-- `set constraints all immediate` runs the trigger before the commit. Only then does the trigger of a new row run at once.
create or replace function leasehold.is_committing() returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  probe tid;
begin
  insert into leasehold.commit_check values ('infinity') returning ctid into probe;
  return exists (select from leasehold.commit_check where ctid = probe);
end $$;

-- Whether this transaction has changed the application's tables. A read takes one of three kinds of lock.
create or replace function leasehold.has_written() returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if current_setting('leasehold.changed', true) = pg_current_xact_id()::text then
    return true;
  end if;
  return exists (
    select from pg_locks
     where pid = pg_backend_pid() and locktype = 'relation' and mode not in ('AccessShareLock', 'RowShareLock', 'SIReadLock')
       and not exists (select from pg_class as c where c.oid = relation
                          and (relnamespace = 'leasehold'::regnamespace or relkind in ('S', 'i', 'I', 't') or relpersistence = 't')));
end $$;

-- Refuses a commit for which the fence cannot vouch, and runs the prune of `prune_at_commit`. Sequential scans are off, because
-- their predicate locks would make serializable transactions abort each other.
create or replace function leasehold.check_commit() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off as $$
begin
  delete from leasehold.commit_check where ctid = new.ctid;
  if new.fenced_at <> statement_timestamp() and current_setting('leasehold.fenced', true) <> 'shared' then
    return null; -- The usual case: a writer whose transaction has outlived the statement of its fence.
  elsif new.fenced_at = 'infinity' then
    return null;
  elsif new.fenced_at is not null and current_setting('leasehold.fenced', true) = pg_current_xact_id()::text
        and current_setting('leasehold.changed', true) = pg_current_xact_id()::text then
    return null; -- A writer that has fenced and changed a protected table in one statement.
  elsif not leasehold.is_committing() then
    set constraints leasehold.check_commit deferred;
    insert into leasehold.commit_check values (new.fenced_at);
  elsif new.fenced_at is null then
    perform leasehold.finish_prune();
  elsif leasehold.has_written() then
    if current_setting('leasehold.fenced') = 'shared' then
      raise exception 'this transaction has written, but has fenced only shared leases, whose holders do not exclude each other'
        using errcode = 'LH006', hint = 'Write under an exclusive lease or a slot.';
    end if;
  elsif new.fenced_at = statement_timestamp() then
    raise exception 'the fence would protect nothing, because its transaction ends with the same statement, as under autocommit'
      using errcode = 'LH005', hint = 'Send begin, the fence, the reads and writes, and commit, all on one connection.';
  end if;
  return null;
end $$;

do $$ begin
  if not exists (select from pg_trigger where tgrelid = 'leasehold.commit_check'::regclass) then
    create constraint trigger check_commit after insert on leasehold.commit_check initially deferred
      for each row execute function leasehold.check_commit();
    alter table leasehold.commit_check enable always trigger check_commit;
  end if;
end $$;
