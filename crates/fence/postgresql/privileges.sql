revoke all on all functions in schema leasehold from public;

-- Default privileges of the database may have given the new tables to an application, which could then delete its marks.
declare
  grantee text;
begin
  for grantee in
    select distinct case when a.grantee = 0 then 'public' else a.grantee::regrole::text end
      from pg_default_acl, aclexplode(defaclacl) as a
     where (is_new or not is_up_to_date) and defaclrole::regrole::text = quote_ident(current_user) and a.grantee <> defaclrole
  loop
    if is_new then
      execute format('revoke all on all tables in schema leasehold from %1$s; revoke all on all sequences in schema leasehold from %1$s; '
                     'revoke all on all functions in schema leasehold from %1$s', grantee);
    else
      execute format('revoke insert, update, delete, truncate on leasehold.saved_floor from %s', grantee);
    end if;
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
end;

-- These run with the privileges of their caller, or change nothing.
grant execute on function leasehold.fence_leases, leasehold.fence_shared_lease, leasehold.abort_transaction, leasehold.prune_at_commit,
  leasehold.protect, leasehold.unprotect, leasehold.refuse_unfenced, leasehold.timeline, leasehold.wait_for_standbys,
  leasehold.piece_key, leasehold.read_pieces, leasehold.refuse_old_store to public;

-- pg_dump fails unless it can read every table. So all roles may read the schema, which has only names and tokens, until a store
-- keeps data in it.
grant usage on schema leasehold to public;
grant select on all sequences in schema leasehold to public;
if not exists (select from leasehold.value) then
  grant select on all tables in schema leasehold to public;
else
  perform leasehold.restrict_reads();
end if;
