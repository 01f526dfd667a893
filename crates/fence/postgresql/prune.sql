-- Deletes up to 5,000 marks whose resources have this prefix, come after `after`, and have no values in a store. It first raises
-- the floors of their prefixes, so that old tokens stay refused. `held` has the live leases with the prefix, as {"NAME": OLDEST
-- TOKEN}, from a listing that began after `floor` was issued. The floors leave out these names, so a long-lived lease holds back
-- nothing. `next` is the `after` of the next call, or null at the end. `leasehold data prune --database` calls this function.
create or replace function leasehold.prune(prefix text, floor bigint, held jsonb, after text, out deleted bigint, out next text)
language plpgsql set search_path = pg_catalog, pg_temp set plan_cache_mode = force_custom_plan set jit = off as $$
#variable_conflict use_column
declare
  old text[] collate "C"; -- The held names that the floor would refuse, in order.
  marks text[];
  covered text[] := '{}';
  name text collate "C";
  is_mark boolean;
  free text collate "C"; -- The shortest prefix of `name` that covers none of `old`.
  at integer;
  last_revision bigint;
begin
  if prefix is null or strpos(prefix, '#') > 0 or floor is null or jsonb_typeof(held) is distinct from 'object' or after is null then
    raise exception 'expected a prefix without #, a floor, a JSON object of leases, and a name' using errcode = 'invalid_parameter_value';
  end if;
  perform from leasehold.store for update; -- One prune at a time, also with those of stores.
  perform set_config('leasehold.is_pruning', 'on', true);
  old := array(select key from jsonb_each_text(held) where value::bigint < prune.floor order by key collate "C");
  marks := array(select resource from leasehold.mark as m
                  where starts_with(resource, prune.prefix) and resource > after and token < prune.floor
                    and not jsonb_exists(held, regexp_replace(resource, '#[0-9]+$', ''))
                    and not exists (select from leasehold.value as v where v.resource = m.resource) order by resource limit 5000);
  -- The floors of earlier prunes take part, so that those around a lease are merged when it has ended.
  for name, is_mark in
    select unnest(marks) collate "C", true union all
    select prefix, false from leasehold.prefix_floor where after = '' and starts_with(prefix, prune.prefix) and floor < prune.floor order by 1
  loop
    if free is null or not starts_with(name, free) then
      -- The neighbours in the order have the longest prefixes in common with the name. A held name also stands for its slots.
      at := width_bucket(name, old);
      select left(name, n) into free from generate_series(length(prune.prefix), length(name)) as n
       where (starts_with(old[at], left(name, n)) or starts_with(old[at + 1], left(name, n))) is not true
         and (strpos(name, '#') = 0 or not exists (select from unnest(old) as o where starts_with(name, o || '#'))) order by n limit 1;
      continue when free is null;
      perform setval('leasehold.last_prune', pg_current_xact_id()::text::bigint);
      insert into leasehold.prefix_floor as p values (free, prune.floor)
        on conflict (prefix) do update set floor = prune.floor where p.floor < prune.floor;
      delete from leasehold.prefix_floor where starts_with(prefix, free) and prefix > free and floor <= prune.floor;
    end if;
    if is_mark then
      covered := covered || name;
    end if;
  end loop;
  -- Locks and deletes in separate statements, because only a statement that starts after the lock sees all values of a store.
  covered := array(select resource from leasehold.mark where resource = any(covered) and token < prune.floor for update skip locked);
  with gone as (
    delete from leasehold.mark as m
     where resource = any(covered) and not exists (select from leasehold.value as v where v.resource = m.resource) returning revision)
  select count(*), max(revision) into deleted, last_revision from gone;
  update leasehold.store set first_revision = last_revision where first_revision < last_revision; -- A store never reuses a version.
  perform set_config('leasehold.is_pruning', '', true);
  next := marks[5000];
end $$;

-- The libraries prune without an operator. The database cannot ask the cluster, so it asks the caller of one fence in about 1,000:
--
-- 1. `begin_prune` chooses the floor, and makes `fence_leases` return the prefixes of the resource.
-- 2. The library lists the live leases of a prefix, and passes them to `prune_at_commit`.
-- 3. `finish_prune` runs at the commit, so that a pause of the caller never holds the locks of a prune.
create sequence if not exists leasehold.new_marks;

-- The token at the previous prune. It is the next floor, so that few leases are older, and most fences need not look at floors.
create sequence if not exists leasehold.prune_horizon minvalue 0 start 0;

-- Earlier schemas accepted any token. This keeps the applications of a cluster that is ahead of the clock running.
if not is_up_to_date then
  perform setval('leasehold.prune_horizon', max(token)) from leasehold.mark having max(token) > date_part('epoch', now()) * 2 ^ 20;
end if;

-- A prune reads the marks of other transactions. If these are serializable and have read anything, that could abort them, or this one.
create or replace function leasehold.would_conflict() returns boolean
language sql set search_path = pg_catalog, pg_temp as $$
  select current_setting('transaction_isolation') = 'serializable' and exists (
    select from pg_locks where mode = 'SIReadLock' and pid is distinct from pg_backend_pid()
       and database = (select oid from pg_database where datname = current_database()))
$$;

create or replace function leasehold.begin_prune(resource text, token bigint) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  name text := split_part(resource, '#', 1);
  ttl text := current_setting('leasehold.ttl');
  idle_timeout interval := current_setting('idle_in_transaction_session_timeout');
  is_serializable boolean := current_setting('transaction_isolation') = 'serializable';
  prefixes text[];
begin
  if leasehold.would_conflict() then
    return;
  elsif exists (select from leasehold.store where cluster_id is not null) then
    return; -- The store on this database prunes.
  end if;
  -- The transaction is idle while the library lists the leases, for up to 2 s or a quarter of the ttl.
  if idle_timeout < least('3s', ttl::interval) then
    perform set_config('idle_in_transaction_session_timeout', case when ttl::interval < '3s' then ttl else '3s' end, true);
  end if;
  perform set_config('leasehold.prune_floor', least(token, last_value)::text, true) from leasehold.prune_horizon;
  perform setval('leasehold.prune_horizon', token);
  insert into leasehold.commit_check values (null);
  prefixes := array(select left(name, n) from generate_series(1, length(name)) as n where substr(name, n, 1) = '/' order by n);
  -- A listing of all leases costs more. But marks pile up under prefixes that are never used again, as in import-7/row/1.
  if prefixes = '{}' or currval('leasehold.new_marks') % 2 = 1 and (is_serializable or exists (select from leasehold.mark offset 5000)) then
    prefixes := ''::text || prefixes;
  end if;
  perform set_config('leasehold.prune_prefixes', to_jsonb(prefixes)::text, true);
end $$;

-- Every role may call this function, because it has an effect only after `fence`.
create or replace function leasehold.prune_at_commit(prefix text, held text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform set_config('leasehold.prune_request', jsonb_build_object('prefix', prefix, 'held', held::jsonb)::text, true);
  perform set_config('leasehold.prune_prefixes', '', true);
end $$;

-- Gives up after any error, because the commit of the application matters more. A later prune makes up for it.
create or replace function leasehold.finish_prune() returns void
language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = '20ms' as $$
declare
  request jsonb := nullif(current_setting('leasehold.prune_request', true), '');
  floor bigint := nullif(current_setting('leasehold.prune_floor', true), '');
begin
  if floor > 0 and request is not null and not leasehold.would_conflict() then
    perform leasehold.prune(request ->> 'prefix', floor, request -> 'held', '');
  end if;
exception when others then
  raise log 'leasehold.fence has put off a prune: %', sqlerrm;
end $$;
