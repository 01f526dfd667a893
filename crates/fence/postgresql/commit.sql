-- The first fence of a transaction inserts a row here, only to have a trigger run at the commit. So does a prune, without a time.
-- The trigger deletes the row.
create unlogged table if not exists leasehold.commit_check (fenced_at timestamptz) with (vacuum_truncate = off);

-- Refuses a commit for which the fence cannot vouch, and runs the prune of `prune_at_commit`. Sequential scans are off, because
-- their predicate locks would make serializable transactions abort each other.
create or replace function leasehold.check_commit() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off as $$
declare
  is_reader boolean;
  has_written boolean;
begin
  delete from leasehold.commit_check where ctid = new.ctid;
  if new.fenced_at is null then
    perform leasehold.finish_prune();
  -- After `set constraints all immediate`, this trigger runs within `fence`, before the setting has a value. That command has an
  -- effect only in a transaction block.
  elsif new.fenced_at = statement_timestamp() and current_setting('leasehold.fenced', true) <> ''
     or current_setting('leasehold.fenced', true) = 'shared' then
    is_reader := current_setting('leasehold.fenced') = 'shared';
    has_written := current_setting('leasehold.changed', true) is not distinct from pg_current_xact_id()::text;
    if not has_written then
      has_written := exists (
        select from pg_locks where pid = pg_backend_pid() and locktype = 'relation' and mode not in ('AccessShareLock', 'RowShareLock')
           and not exists (select from pg_class as c where c.oid = relation
                              and (relnamespace = 'leasehold'::regnamespace or relkind in ('S', 'i', 't') or relpersistence = 't')));
    end if;
    if is_reader and has_written then
      raise exception 'this transaction has written, but has fenced only shared leases, whose holders do not exclude each other'
        using errcode = 'LH006', hint = 'Write under an exclusive lease or a slot.';
    elsif not has_written and new.fenced_at = statement_timestamp() then
      raise exception 'the fence would protect nothing, because its transaction ends with the same statement, as under autocommit'
        using errcode = 'LH005', hint = 'Send begin, the fence, the reads and writes, and commit, all on one connection.';
    end if;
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
