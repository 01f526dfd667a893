-- The fence for data in PostgreSQL 15 or later: refuses writes from clients whose lease has passed to another client.
--
--   begin;
--   select leasehold.fence('account/7', 1885152343082013);   -- the resource and the token of the lease
--   update accounts set ... ;
--   commit;
--
-- `fence` raises an error if the token is stale, which aborts the transaction. Call it first, because data read before it may be
-- out of date. Grant an application access to this function only:
--
--   grant usage on schema leasehold to app;
--   grant execute on function leasehold.fence to app;
--   select leasehold.protect('accounts');
--
-- Protect every table that the application changes. Under autocommit, the default of many drivers, the fence commits separately
-- from the write, and only `protect` stops a stale write.
--
-- The mark stays locked until the transaction ends. So limit how long a paused holder can keep its successor waiting:
--
--   alter role app set idle_in_transaction_session_timeout = '10s';
--
-- If a commit is cancelled while it waits for a standby, PostgreSQL reports success with only a WARNING, and a failover can lose
-- it. Treat such a commit as unknown: retry the transaction with the same sequence.
--
-- `leasehold store` with `engine = "postgres"` keeps its data here, too. Its user needs more privileges:
--
--   grant usage on schema leasehold to store;
--   grant select, insert, update, delete on all tables in schema leasehold to store;
--   grant select, update on all sequences in schema leasehold to store;
--
-- `leasehold data install-sql URL` runs this file. It is idempotent and keeps existing data. It implements the same rule as
-- crates/fence/src/mark.rs.
--
-- The role that installs the file owns the schema, and can change its functions. So a superuser must not call the functions of
-- another role's installation. With psql, use --no-psqlrc, because ON_ERROR_ROLLBACK would continue after a failed check.

-- The database owner controls the defaults of these settings. Its search path could make its functions run with our privileges.
begin isolation level read committed;
set local search_path = pg_catalog, pg_temp;
set local standard_conforming_strings = on;
set local client_min_messages = warning;
set local lock_timeout = '2s';

create schema if not exists leasehold;

-- Refuses objects of another role, because its triggers, defaults and functions would run with the privileges of the installer.
do $$ declare
  foreign_object record;
begin
  -- Otherwise the check below would trust a role that the owner of the database has chosen.
  if current_user <> session_user and exists (
    select from pg_db_role_setting join pg_database as d on d.oid = setdatabase, unnest(setconfig) as setting
     where d.datname = current_database() and setrole = 0 and setting ilike 'role=%'
  ) then
    raise exception 'the database makes every session act as the role %, but % has logged in', current_user, session_user
      using errcode = 'insufficient_privilege', hint = 'Log in as the role that should own the schema leasehold.';
  end if;
  -- The inner query lists the schema, its objects and their parts, such as triggers, and everything that they use, unless a
  -- superuser owns it. The store runs the same query before it uses the schema. It cannot be a function, because a function in
  -- the schema could belong to the other role.
  select name, rolname into foreign_object from (
    -- <ownership query>
    with recursive part (catalog, id) as (
      select tableoid, oid from pg_namespace where nspname = 'leasehold'
      union
      select classid, objid from part join pg_depend on (refclassid, refobjid) = (catalog, id)
       where deptype <> 'n' or catalog = 'pg_namespace'::regclass
    ), used as (
      select catalog, id from part
      union
      select refclassid, refobjid from part join pg_depend on (classid, objid) = (catalog, id)
    ), owned (catalog, id, owner) as (
      select classid, objid, refobjid from pg_shdepend join pg_database as d on d.oid = dbid
       where deptype = 'o' and datname = current_database() union all
      -- pg_shdepend omits predefined roles, such as pg_database_owner.
      select tableoid, oid, nspowner from pg_namespace union all select tableoid, oid, relowner from pg_class union all
      select tableoid, oid, proowner from pg_proc union all select tableoid, oid, typowner from pg_type union all
      select tableoid, oid, oprowner from pg_operator
    )
    select id, pg_describe_object(catalog, id, 0) as name, rolname
      from used join owned using (catalog, id) join pg_roles as r on r.oid = owner where not rolsuper
    -- <ownership query>
  ) as objects where rolname <> current_user order by id limit 1;
  if found then
    raise exception '% belongs to the role %, but the fence may use only objects of % or of a superuser',
      foreign_object.name, foreign_object.rolname, current_user
      using errcode = 'insufficient_privilege', hint = 'If that role has installed the fence, log in as that role. Otherwise drop the object.';
  end if;
end $$;

select set_config('leasehold.is_new', (to_regclass('leasehold.mark') is null)::text, true);
select set_config('leasehold.is_complete', bool_and(to_regclass('leasehold.' || name) is not null)::text, true)
  from unnest('{mark, value, floor, prefix_floor}'::text[]) as name;

-- The highest (token, sequence) that was seen for each resource. Only a store on this database may delete rows: for a
-- prune, or to discard an unfinished restore.
--
-- If a forged token locks out every holder, acquire the lease and set the mark back to its token:
--
--   set search_path = pg_catalog;
--   update leasehold.mark set token = TOKEN, sequence = 0, store_sequence = 0 where resource = 'account/7' and token = FORGED;
--
-- For a resource with data in the store, use `leasehold data reset-mark` instead.
--
-- `fence` and the store share the token, so that a holder who uses one of them locks earlier holders out of both. Each has its
-- own sequence. Both validate token and sequence themselves, because PostgreSQL would parse a check constraint again for each
-- call. `sequence` is -1 if `leasehold data restore` has created the row, and `fence` has not relied on it.
create table if not exists leasehold.mark (
  resource text collate "C" primary key,
  token bigint not null,
  sequence bigint not null default 0
) with (fillfactor = 50);

-- These columns belong to the store: see Record in crates/store/src/rules/mod.rs. The catalog is checked first, because even a
-- no-op `alter table` blocks all transactions.
do $$ begin
  if not exists (select from pg_attribute where attrelid = 'leasehold.mark'::regclass and attname = 'answer') then
    alter table leasehold.mark
      add column store_sequence bigint not null default 0,
      add column revision bigint not null default 0,
      add column answer bytea not null default '\x00';
  end if;
end $$;

-- The values of the store. The row with the resource '' is the counter with which a store notices that this database went back.
create table if not exists leasehold.value (
  resource text collate "C",
  key text collate "C",
  version bigint not null,
  token bigint not null,
  bytes bytea not null,
  primary key (resource, key)
) with (fillfactor = 70);

-- Settings and counters of the whole store, in one row.
create table if not exists leasehold.store (
  is_only boolean primary key default true check (is_only),
  -- Lets clients detect that two stores use different databases.
  database_id bigint not null default ('x' || substr(md5(gen_random_uuid()::text), 1, 15))::bit(60)::bigint,
  -- Null while the store is unbound.
  cluster_id text,
  resets bigint not null default 0,
  first_revision bigint not null default 0
);
-- The newest `leasehold data restore`, and the sequence of its last step while it is unfinished.
do $$ begin
  if not exists (select from pg_attribute where attrelid = 'leasehold.store'::regclass and attname = 'restore_id') then
    alter table leasehold.store add column restore_id bigint not null default 0, add column restore_sequence bigint not null default 0;
  end if;
end $$;
insert into leasehold.store default values on conflict do nothing;
-- A store that has lost a table must not serve from a new, empty one.
update leasehold.store set cluster_id = null, restore_id = 0 where not current_setting('leasehold.is_complete')::boolean;

-- Where these tables are. A restored dump, a copied database and `pg_upgrade` change `tables`. A promoted standby and a
-- point-in-time recovery change `timeline`, which is 0 on a standby.
create or replace view leasehold.location as
  select server_id, concat_ws(' ', server_id, to_regclass('leasehold.mark')::oid, to_regclass('leasehold.value')::oid,
                              to_regclass('leasehold.prefix_floor')::oid, to_regclass('leasehold.floor')::oid) as tables,
         case when pg_is_in_recovery() then 0
              else ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint end as timeline
    from (select system_identifier # (select oid::bigint from pg_database where datname = current_database()) as server_id
            from pg_control_system()) as server;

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

-- The smallest token that is accepted. A sequence, because all transactions see its newest value, whatever their isolation.
create sequence if not exists leasehold.floor minvalue 0 start 0;

-- The smallest token that is accepted for the resources with this prefix. `leasehold data prune` raises it before it deletes marks.
create table if not exists leasehold.prefix_floor (
  prefix text collate "C" primary key,
  floor bigint not null
);
do $$ begin
  if to_regclass('leasehold.prefix_floor_by_floor') is null then
    create index prefix_floor_by_floor on leasehold.prefix_floor (floor);
  end if;
end $$;

-- The id of the last transaction that has raised a prefix floor. A sequence, so that an older snapshot can notice it.
create sequence if not exists leasehold.last_prune minvalue 0 start 0;

-- After a `truncate`, the floor refuses all tokens that the lost rows had, and the store is unbound. A running
-- `leasehold data restore` fails. It no longer counts as unfinished once its values are gone.
create or replace function leasehold.before_truncate() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform setval('leasehold.floor', greatest(last_value, (select max(token) + 1 from leasehold.mark),
                                             (select max(p.floor) from leasehold.prefix_floor as p))) from leasehold.floor;
  update leasehold.store set cluster_id = null, restore_id = 0,
                             restore_sequence = case when tg_table_name = 'value' then 0 else restore_sequence end;
  delete from leasehold.binding;
  return null;
end $$;

create or replace function leasehold.before_delete() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if current_setting('leasehold.is_pruning', true) is distinct from 'on' then
    raise exception 'rows of % cannot be deleted, because old tokens would be accepted again', tg_relid::regclass
      using errcode = 'restrict_violation', hint = 'Run `leasehold data prune PREFIX`.';
  end if;
  return null;
end $$;

-- With `enable always`, the triggers also fire under `session_replication_role = replica`, which tools for bulk loads set.
do $$ declare
  event text;
  target text;
begin
  for event, target in
    values ('truncate', 'mark'), ('truncate', 'prefix_floor'), ('truncate', 'value'), ('delete', 'mark'), ('delete', 'prefix_floor')
  loop
    if not exists (select from pg_trigger where tgrelid = ('leasehold.' || target)::regclass and tgname = 'before_' || event) then
      execute format('create trigger before_%1$s before %1$s on leasehold.%2$s execute function leasehold.before_%1$s(); '
                     'alter table leasehold.%2$s enable always trigger before_%1$s', event, target);
    end if;
  end loop;
end $$;

-- Raises the high-water mark of a resource, and so fences all changes in this transaction.
--
-- A write that may be retried needs a sequence number: 1 for the first write under a token, then 2 and so on. If a write with the
-- same token and sequence was committed before, the result is false, and the transaction must change nothing, whatever its other
-- fences return. Errors: LH001 (old token), LH002 (old sequence), LH003 (token below the floor), LH004 (a repeated write has
-- changed a protected table). Above read committed, also 40001 if the resource was pruned after the snapshot: retry.
--
-- The first call for a resource takes an advisory lock. So `max_locks_per_transaction` limits a transaction to a few thousand new
-- resources.
create or replace function leasehold.fence(resource text, token bigint, sequence bigint default 0) returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_variable
declare
  seen leasehold.mark; -- Null if this call has raised the mark.
  floor bigint;
  last_prune bigint;
begin
  if resource is null or octet_length(resource) not between 1 and 256 then
    raise exception 'resource: expected a name of 1 to 256 bytes' using errcode = 'invalid_parameter_value';
  elsif token is null or token < 1 then
    raise exception 'token: got %, expected the token of a lease', token using errcode = 'invalid_parameter_value';
  elsif sequence is null or sequence < 0 then
    raise exception 'sequence: got %, expected 0 or more', sequence using errcode = 'invalid_parameter_value';
  end if;
  -- Otherwise a failover could lose the mark after the commit was acknowledged.
  if current_setting('synchronous_commit') in ('off', 'local') then
    perform set_config('synchronous_commit', 'on', true);
  end if;
  loop
    update leasehold.mark as m
       set token = fence.token,
           sequence = case when fence.token > m.token or fence.sequence > 0 then fence.sequence else greatest(m.sequence, 0) end,
           store_sequence = case when fence.token > m.token then 0 else m.store_sequence end
     where m.resource = fence.resource
       and (m.token < fence.token or m.token = fence.token and (fence.sequence = 0 or m.sequence < fence.sequence));
    exit when found;
    -- The row lock makes a retried write wait until the original commit is durable.
    select * into seen from leasehold.mark as m where m.resource = fence.resource for update;
    -- Loops again if the mark was reset since the update.
    exit when found and (fence.token, fence.sequence) <= (seen.token, seen.sequence) and (fence.token < seen.token or fence.sequence > 0);
    seen := null;
    continue when found;
    -- Stores test this lock, so that their group commits do not block on a transaction that is inserting the same mark.
    perform pg_advisory_xact_lock(hashtextextended(fence.resource, 7300));
    insert into leasehold.mark (resource, token, sequence) values (fence.resource, fence.token, fence.sequence)
      on conflict do nothing;
    exit when found;
  end loop;
  select greatest(f.last_value, (select max(p.floor) from leasehold.prefix_floor as p
                                  where p.floor > fence.token and starts_with(fence.resource, p.prefix))), l.last_value
    into floor, last_prune from leasehold.floor as f, leasehold.last_prune as l;
  if token >= floor and current_setting('transaction_isolation') in ('repeatable read', 'serializable')
     and not pg_visible_in_snapshot(last_prune::text::xid8, pg_current_snapshot()) then
    -- This snapshot can miss a floor. But an insert finds every row, and fails with 40001 if that row is newer than the snapshot.
    begin
      insert into leasehold.prefix_floor select left(fence.resource, n), 0 from generate_series(0, length(fence.resource)) as n
        on conflict do nothing;
      raise exception using errcode = 'LH000';
    exception when sqlstate 'LH000' then
      null; -- The exception has undone the insert.
    end;
  end if;
  if token < floor then
    raise exception 'token % of % is below the floor %, which a restore, a prune or a truncate has set', token, resource, floor
      using errcode = 'LH003', hint = 'Acquire a new lease.';
  elsif seen.token is null then
    -- One expression, because `perform` would run a whole query.
    return set_config('leasehold.fenced', pg_current_xact_id()::text, true) is not null;
  elsif token < seen.token then
    raise exception 'token % of % is old: %, a later one, has written since', token, resource, seen.token
      using errcode = 'LH001', hint = 'The lease was lost. Roll back, and acquire a new one.';
  elsif sequence < seen.sequence then
    raise exception 'write % under token % of % is old: write % was committed since', sequence, token, resource, seen.sequence
      using errcode = 'LH002', hint = 'Roll back. Number the writes under a token in their order.';
  elsif current_setting('leasehold.changed', true) = pg_current_xact_id()::text then
    raise exception 'write % under token % of % is a repeat, but this transaction has already changed a protected table',
      sequence, token, resource using errcode = 'LH004', hint = 'Roll back. Call all fences before the first change.';
  end if;
  perform set_config('leasehold.repeated', pg_current_xact_id()::text, true);
  return false;
end $$;

-- Refuses changes to a table unless `fence` has returned true, and never false, in the same transaction. This guards against
-- autocommit, drivers that continue after an error, and code that omits the fence. Call it again after adding a partition or a
-- child table, or after attaching this table to another one.
--
-- It stops mistakes, not attacks: see docs/threats.md. It does not check which resource was fenced, and it forgets a fence that
-- was rolled back to a savepoint. So fence several resources in one statement, which fails as a whole:
--
--   select leasehold.fence('account/7', 33), leasehold.fence('account/8', 34);
create or replace function leasehold.protect(target regclass) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  execute format('create or replace trigger leasehold_fence before insert or update or delete or truncate on %s '
                 'for each statement execute function leasehold.refuse_unfenced()', target);
  -- A statement trigger fires only for the table that the statement names. These rows can also change through a parent table or a
  -- partition.
  if (exists (select from pg_inherits where inhrelid = target) or (select relkind from pg_class where oid = target) = 'p')
     and not exists (select from pg_trigger where tgrelid = target and tgname = 'leasehold_fence_rows') then
    execute format('create or replace trigger leasehold_fence_rows after insert or update or delete on %s '
                   'for each row execute function leasehold.refuse_unfenced()', target);
  end if;
  perform leasehold.protect(inhrelid::regclass) from pg_inherits where inhparent = target;
end $$;

create or replace function leasehold.refuse_unfenced() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  -- The settings contain the id of their transaction, so that a value from an earlier one is ignored.
  this text := pg_current_xact_id();
begin
  if current_setting('leasehold.repeated', true) = this then
    raise exception 'table % cannot change, because leasehold.fence() has returned false in this transaction', tg_relid::regclass
      using errcode = 'LH004', hint = 'The write was committed before. End the transaction without a change.';
  elsif current_setting('leasehold.fenced', true) is distinct from this then
    raise exception 'table % can change only after leasehold.fence() has succeeded in the same transaction', tg_relid::regclass
      using errcode = 'LH004', hint = 'Under autocommit, put the fence and the change between begin and commit.';
  end if;
  this := set_config('leasehold.changed', this, true);
  return null;
end $$;

-- Refuses all tokens below this one, on every resource. Call it after each restore of the database, with a token that was
-- acquired after the restore: the marks that were set after the backup are lost. It waits up to 10 seconds for open transactions.
-- If a store on this database has noticed the restore and is unbound, `leasehold data adopt` does the same.
--
-- To correct a mistyped floor, run `leasehold data lower-floor`. Without a store, acquire a lease, and run
-- `select setval('leasehold.floor', TOKEN)`. That is unsafe if the lease cluster was rolled back.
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
  perform setval('leasehold.floor', greatest(token, (select last_value from leasehold.floor)));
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

revoke all on all functions in schema leasehold from public;

-- Default privileges of the database may have given the new tables to an application, which could then delete its marks.
do $$ declare
  grantee text;
begin
  for grantee in
    select distinct case when a.grantee = 0 then 'public' else a.grantee::regrole::text end
      from pg_default_acl, aclexplode(defaclacl) as a
     where current_setting('leasehold.is_new')::boolean and defaclrole::regrole::text = quote_ident(current_user) and a.grantee <> defaclrole
  loop
    execute format('revoke all on all tables in schema leasehold from %1$s; revoke all on all sequences in schema leasehold from %1$s; '
                   'revoke all on all functions in schema leasehold from %1$s', grantee);
  end loop;
  -- With CREATE or TRIGGER, a role could add a trigger or a function of the same name, which would run with the privileges of the
  -- owner.
  for grantee in
    select distinct case when a.grantee = 0 then 'public' else a.grantee::regrole::text end
      from (select nspowner, nspacl from pg_namespace where nspname = 'leasehold' union all
            select relowner, relacl from pg_class where relnamespace = 'leasehold'::regnamespace) as o (owner, acl), aclexplode(acl) as a
     where a.privilege_type in ('CREATE', 'TRIGGER') and a.grantee <> owner
  loop
    execute format('revoke create on schema leasehold from %1$s cascade; '
                   'revoke trigger on all tables in schema leasehold from %1$s cascade', grantee);
  end loop;
end $$;
commit;
