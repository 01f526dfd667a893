-- The highest (token, sequence) that was seen for each resource. Only a prune may delete rows, or a store that
-- discards an unfinished restore.
--
-- If a mistyped token locks out every holder, run `leasehold data reset-mark RESOURCE --database URL`.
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
    execute format('alter table leasehold.mark
      add column store_sequence bigint not null default 0,
      add column revision bigint not null default 0,
      add column answer bytea not null default %L', decode('00', 'hex'));
  end if;
end $$;

-- The values of the store. The rows with the resource '' are the pieces of long values, and the counter with which a store notices
-- that this database went back.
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
update leasehold.store set cluster_id = null, restore_id = 0 where not is_complete;
