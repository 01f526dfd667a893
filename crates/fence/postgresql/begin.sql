-- The fence for data in PostgreSQL 15 or later. It rejects writes from clients whose lease has passed to another client.
--
--   begin;
--   select leasehold.fence('account/7', 1885152343082013);   -- the resource and the token of the lease
--   update accounts set ... ;
--   commit;
--
-- `fence` raises an error if the token is stale, which aborts the transaction. Call it first, because data read before it may be
-- out of date. The libraries call it for you. An application needs one privilege:
--
--   grant execute on function leasehold.fence to app;
--
-- The mark stays locked until the transaction ends. So the fence ends the session of a holder that pauses for the ttl of its
-- lease, or for 30 s if it does not know the ttl.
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
-- `leasehold data install-sql` prints this script. It is idempotent and keeps existing data. It is one statement, so it is atomic,
-- and can be a step of a schema migration. It implements the same rule as crates/fence/src/mark.rs.
--
-- The role that runs the script owns the schema, and can change its functions. So a superuser must not call the functions of
-- another role's installation.
do $install$
declare
  callers_search_path pg_catalog.text := pg_catalog.current_setting('search_path');
  callers_min_messages pg_catalog.text := pg_catalog.current_setting('client_min_messages');
  callers_lock_timeout pg_catalog.text := pg_catalog.current_setting('lock_timeout');
  is_new boolean;
  is_complete boolean;
  is_up_to_date boolean; -- Whether the schema is newer than that of 0.2.0.
begin

-- The database owner controls the default search path, which could make its functions run with our privileges.
set local search_path = pg_catalog, pg_temp;
set local client_min_messages = warning;
perform pg_advisory_xact_lock(7300, 0); -- Several instances of a service may migrate at once.
set local lock_timeout = '2s';

create schema if not exists leasehold;

-- Refuses objects of another role, because its triggers, defaults and functions would run with the privileges of the installer.
declare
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
      using errcode = 'insufficient_privilege',
            hint = 'If that role has installed the fence, log in as that role, or set PGOPTIONS to -c role=NAME. Otherwise drop the object.';
  end if;
end;

is_new := to_regclass('leasehold.mark') is null;
is_complete := bool_and(to_regclass('leasehold.' || name) is not null) from unnest('{mark, value, floor, prefix_floor}'::text[]) as name;
is_up_to_date := to_regproc('leasehold.abort_transaction') is not null;
