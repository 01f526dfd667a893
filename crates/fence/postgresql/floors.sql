-- The smallest token that is accepted. A sequence, because all transactions see its newest value, whatever their isolation.
-- Whoever sets it first locks the row of `store`, and also updates that row, which makes `save_floor` run.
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

-- No prefix floor is above this token, so `fence` need not read the table for a newer one.
create sequence if not exists leasehold.highest_prefix_floor minvalue 0 start 0;

create or replace function leasehold.note_prefix_floor() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  if new.floor < old.floor then
    -- A repair. It has locked the row of `store`, so no prune has an uncommitted floor.
    perform setval('leasehold.highest_prefix_floor', max(floor)) from leasehold.prefix_floor;
  else
    perform setval('leasehold.highest_prefix_floor', new.floor) from leasehold.highest_prefix_floor where last_value < new.floor;
  end if;
  return null;
end $$;

-- The id of the last transaction that has raised a prefix floor. A sequence, so that an older snapshot can notice it.
create sequence if not exists leasehold.last_prune minvalue 0 start 0;

-- After a `truncate`, the floor refuses all tokens that the lost rows had, and the store is unbound. A running
-- `leasehold data restore` fails. It no longer counts as unfinished once its values are gone.
create or replace function leasehold.before_truncate() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform from leasehold.store for update;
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
      using errcode = 'restrict_violation', hint = 'Run `leasehold data prune PREFIX --database URL`.';
  end if;
  return null;
end $$;

-- A copy of the floor for logical replication, which leaves out sequences. It is empty while the floor is 0. It has no key, so
-- that a subscriber's own row conflicts with nothing. The highest row counts.
--
-- The prefix '' cannot serve as the copy, because a store that has a prefix floor does not count as empty.
do $$ begin
  if to_regclass('leasehold.saved_floor') is null then
    create table leasehold.saved_floor (floor bigint not null);
    alter table leasehold.saved_floor replica identity full;
  end if;
end $$;

create or replace function leasehold.save_floor() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  if (select last_value from leasehold.floor) <> (select coalesce(max(floor), 0) from leasehold.saved_floor) then
    perform from leasehold.store for update;
    delete from leasehold.saved_floor;
    insert into leasehold.saved_floor select last_value from leasehold.floor where last_value > 0;
  end if;
  return null;
end $$;

-- On a subscriber, sets the floor that has arrived.
create or replace function leasehold.load_floor() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform setval('leasehold.floor', greatest(new.floor, max(floor))) from leasehold.saved_floor;
  return new;
end $$;

-- On a subscriber, lets the publisher's row of `store` replace the unused one that the installation has inserted.
create or replace function leasehold.replace_unused_store() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  delete from leasehold.store where cluster_id is null and (resets, first_revision, restore_sequence) = (0, 0, 0);
  return new;
end $$;

-- With `enable always`, a trigger also fires under `session_replication_role = replica`, which subscribers and tools for bulk loads
-- set. A restore with `--disable-triggers` forgets that mode, so the next installation sets it again.
do $$ declare
  on_subscriber constant text := 'for each row when (current_setting(''session_replication_role'') = ''replica'')';
  wanted record;
  mode text;
begin
  for wanted in
    select * from (values
      ('note_prefix_floor', 'after insert or update', 'prefix_floor', 'for each row'),
      ('before_truncate', 'before truncate', 'mark', ''),
      ('before_truncate', 'before truncate', 'prefix_floor', ''),
      ('before_truncate', 'before truncate', 'value', ''),
      ('before_delete', 'before delete', 'mark', ''),
      ('before_delete', 'before delete', 'prefix_floor', ''),
      ('save_floor', 'after update', 'store', ''),
      ('load_floor', 'before insert', 'saved_floor', on_subscriber),
      ('replace_unused_store', 'before insert', 'store', on_subscriber)
    ) as triggers (name, event, target, options)
  loop
    select tgenabled into mode from pg_trigger where tgrelid = ('leasehold.' || wanted.target)::regclass and tgname = wanted.name;
    if mode is null then
      execute format('create trigger %1$s %2$s on leasehold.%3$s %4$s execute function leasehold.%1$s()',
                     wanted.name, wanted.event, wanted.target, wanted.options);
    end if;
    if mode is distinct from 'A' then
      execute format('alter table leasehold.%s enable always trigger %s', wanted.target, wanted.name);
    end if;
  end loop;
  -- These two must not fire on a subscriber, which receives the row that they write. A store sets the floor after its update.
  if not exists (select from pg_trigger where tgrelid = 'leasehold.store'::regclass and tgname = 'save_floor_at_commit') then
    create constraint trigger save_floor_at_commit after update of cluster_id, resets on leasehold.store initially deferred
      for each row when (new.cluster_id is not null) execute function leasehold.save_floor();
  end if;
  if not exists (select from pg_trigger where tgrelid = 'leasehold.saved_floor'::regclass and tgname = 'save_floor') then
    create trigger save_floor after truncate on leasehold.saved_floor execute function leasehold.save_floor();
  end if;
end $$;

-- Catches up with the floors that were set without these triggers.
do $$ declare
  highest constant bigint := (select max(floor) from leasehold.prefix_floor);
begin
  perform setval('leasehold.highest_prefix_floor', highest) from leasehold.highest_prefix_floor where last_value < highest;
  update leasehold.store set is_only = true where false; -- Runs `save_floor`.
end $$;
