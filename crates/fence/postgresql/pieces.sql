-- PostgreSQL rewrites a whole column when it changes. So a store keeps the bytes that are appended to a long value in *pieces*.
-- A value is its `bytes`, followed by its pieces in the order of their keys. `appended` is the length of all its pieces.
--
-- A piece is a row of the same table with the resource ''. So no grant, dump or truncate can cover a value without its pieces.
do $$ begin
  if not exists (select from pg_attribute where attrelid = 'leasehold.value'::regclass and attname = 'appended') then
    alter table leasehold.value add column appended integer not null default 0;
  end if;
end $$;

-- The key of a piece. Its number is between 1 and 9999. Resources and keys contain no control characters.
create or replace function leasehold.piece_key(resource text, key text, number integer) returns text
language sql immutable return resource || chr(1) || key || chr(1) || lpad(number::text, 4, '0');

-- The pieces of a value, joined.
create or replace function leasehold.read_pieces(resource text, key text, appended integer) returns bytea
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
declare
  first text := leasehold.piece_key(resource, key, 1);
  last text := leasehold.piece_key(resource, key, 9999);
  joined bytea;
begin
  select coalesce(string_agg(p.bytes, '' order by p.key), '') into joined
    from leasehold.value as p where p.resource = '' and p.key between first and last;
  if octet_length(joined) <> appended then
    raise exception 'the value % of % is damaged: its pieces have % bytes instead of %', key, resource, octet_length(joined), appended
      using errcode = 'data_corrupted', hint = 'Put the value again, or restore the database.';
  end if;
  return joined;
end $$;

create or replace function leasehold.delete_pieces() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  delete from leasehold.value
   where resource = '' and key between leasehold.piece_key(old.resource, old.key, 1) and leasehold.piece_key(old.resource, old.key, 9999);
  return null;
end $$;

do $$ begin
  if not exists (select from pg_trigger where tgrelid = 'leasehold.value'::regclass and tgname = 'after_put') then
    create trigger after_put after update on leasehold.value
      for each row when (old.appended > 0 and new.appended = 0) execute function leasehold.delete_pieces();
    create trigger after_delete after delete on leasehold.value
      for each row when (old.appended > 0) execute function leasehold.delete_pieces();
    alter table leasehold.value enable always trigger after_put, enable always trigger after_delete;
  end if;
end $$;

-- Returns its argument until the first piece is written, and then fails. A store of version 0.1.0 would read a value without its
-- pieces. It calls this function through the view `location`, after it has read a value and before it writes one. The row 'pieces'
-- outlives the pieces, because they may be deleted between that read and this call.
create or replace function leasehold.refuse_old_store(server_id bigint) returns bigint
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
  if exists (select from leasehold.value where resource = '' and key = 'pieces') then
    raise exception 'a newer store has appended to a long value, which this store would read only in part: upgrade this store';
  end if;
  return server_id;
end $$;
