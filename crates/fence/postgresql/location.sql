-- The timeline of a primary, or 0 on a standby. A promoted standby and a point-in-time recovery change it.
create or replace function leasehold.timeline() returns bigint
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
  if pg_is_in_recovery() then
    return 0;
  end if;
  -- The file name of any position begins with the current timeline.
  return ('x' || left(pg_walfile_name('0/1'), 8))::bit(32)::bigint;
exception when feature_not_supported or object_not_in_prerequisite_state then
  -- Aurora has no WAL files. There, only the counter of the store shows that the database went back.
  return 1;
end $$;

-- Where these tables are. A restored dump, a copied database and `pg_upgrade` change `tables`.
--
-- Only a store of version 0.1.0 reads `server_id`. The script of that version cannot remove the check, because it would have to drop
-- the column `server`.
create or replace view leasehold.location as
  select leasehold.refuse_old_store(server_id) as server_id,
         concat_ws(' ', server_id, to_regclass('leasehold.mark')::oid, to_regclass('leasehold.value')::oid,
                   to_regclass('leasehold.prefix_floor')::oid, to_regclass('leasehold.floor')::oid) as tables, timeline, server_id as server
    from (select system_identifier # (select oid::bigint from pg_database where datname = current_database()) as server_id
            from pg_control_system()) as server, leasehold.timeline() as timeline;

-- The location at which the store was bound. In any other location, the store is unbound, because the newest marks may be lost.
-- `fence` does not check this. The table has no key, so that pg_repack leaves it alone.
create table if not exists leasehold.binding (
  tables text not null,
  -- Only with `postgres.allow_unreplicated`, because a failover to a synchronous standby loses nothing.
  timeline bigint,
  -- The row's own `xmin`. It differs after a restore of only the data.
  written_by xid not null
);
do $$ begin
  if (select relreplident from pg_class where oid = 'leasehold.binding'::regclass) <> 'f' then
    alter table leasehold.binding replica identity full; -- Otherwise a publication of all tables would forbid changes.
  end if;
end $$;

-- Waits until the synchronous standbys have flushed all that this server has flushed, and returns true. Returns false if too few of
-- them are connected, or if they make no progress for 2 seconds. The store calls it after each commit.
--
-- A successful commit does not prove this. PostgreSQL skips the wait until its checkpointer has read a new `synchronous_standby_names`,
-- and ends the wait if the setting is emptied or the commit is cancelled.
--
-- The owner needs the role pg_read_all_stats, because the positions of the standbys are null for other roles.
create or replace function leasehold.wait_for_standbys() returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
  -- SQL cannot read the position of a commit, so this one can include later commits of other sessions.
  target constant pg_lsn := pg_current_wal_flush_lsn();
  -- The setting is `FIRST n (...)`, `ANY n (...)`, `n (...)`, or a list of which one standby must respond.
  needed constant integer := coalesce(substring(current_setting('synchronous_standby_names') from '([0-9]+)[^!-~]*[(]')::integer, 1);
  flushed pg_lsn;
  previous pg_lsn;
  deadline timestamptz;
begin
  loop
    -- The view pg_stat_replication would also copy the state of every session.
    select flush_lsn into flushed from pg_stat_get_wal_senders() where sync_state in ('sync', 'quorum')
     order by flush_lsn desc nulls last offset needed - 1 limit 1;
    if flushed >= target then
      return true;
    elsif flushed is distinct from previous then
      previous := flushed;
      deadline := clock_timestamp() + interval '2 seconds';
    end if;
    if flushed is null or clock_timestamp() > deadline then
      return false;
    end if;
    perform pg_sleep(0.001);
  end loop;
end $$;
