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

-- No prefix floor is above this token, so `fence` need not read the table for a newer one.
create sequence if not exists leasehold.highest_prefix_floor minvalue 0 start 0;

create or replace function leasehold.note_prefix_floor() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  perform setval('leasehold.highest_prefix_floor', new.floor) from leasehold.highest_prefix_floor where last_value < new.floor;
  return null;
end $$;

do $$ begin
  if not exists (select from pg_trigger where tgrelid = 'leasehold.prefix_floor'::regclass and tgname = 'note_prefix_floor') then
    create trigger note_prefix_floor after insert or update on leasehold.prefix_floor
      for each row execute function leasehold.note_prefix_floor();
    alter table leasehold.prefix_floor enable always trigger note_prefix_floor;
    perform setval('leasehold.highest_prefix_floor', coalesce(max(floor), 0)) from leasehold.prefix_floor;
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
      using errcode = 'restrict_violation', hint = 'Run `leasehold data prune PREFIX --database URL`.';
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
