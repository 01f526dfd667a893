-- Passes the privilege to read the schema's tables from all roles to those that can dump the rest of the database. If every role
-- can, as in a database without other tables, only its owner keeps the privilege.
create or replace function leasehold.restrict_reads() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  grantee regrole;
begin
  revoke select on all tables in schema leasehold from public;
  for grantee in
    with private as (
      select c.oid, c.relnamespace from pg_class as c join pg_namespace as n on n.oid = c.relnamespace
       where c.relkind in ('r', 'p') and n.nspname !~ '^(pg_|information_schema$|leasehold$)'
         and not (has_schema_privilege('public', n.oid, 'usage') and has_table_privilege('public', c.oid, 'select'))
         and not exists (select from pg_depend where (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
    ), dumper as (
      select r.oid from pg_roles as r
       where not r.rolsuper
         and (exists (select from private) or r.oid = (select datdba from pg_database where datname = current_database()))
         and not exists (select from private as p
                          where not (has_schema_privilege(r.oid, p.relnamespace, 'usage') and has_table_privilege(r.oid, p.oid, 'select')))
    )
    -- The members of a group get the privilege through it, so that they lose it when they leave.
    select d.oid from dumper as d
     where d.oid <> 'pg_read_all_data'::regrole
       and not exists (select from dumper as other where other.oid <> d.oid and pg_has_role(d.oid, other.oid, 'usage'))
  loop
    execute format('grant select on all tables in schema leasehold to %s', grantee);
  end loop;
end $$;

create or replace function leasehold.after_first_value() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  perform leasehold.restrict_reads() where has_table_privilege('public', tg_relid, 'select');
  return null;
end $$;

if not exists (select from pg_trigger where tgrelid = 'leasehold.value'::regclass and tgname = 'after_first_value') then
  create trigger after_first_value after insert on leasehold.value for each row
    when (has_table_privilege('public', 'leasehold.value'::regclass, 'select')) execute function leasehold.after_first_value();
  alter table leasehold.value enable always trigger after_first_value;
end if;
