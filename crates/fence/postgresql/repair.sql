-- The repairs of `leasehold data reset-mark` and `leasehold data lower-floor` with `--database`. They follow the rules of the store:
-- see crates/store/src/rules/mod.rs. Use the commands, because a repair is safe only in this order:
--
-- 1. Read the wrong mark or floor, and `store.resets`.
-- 2. Acquire a lease from the cluster `cluster_id`. Its `token` is above that of every earlier holder.
-- 3. Call the function. It changes nothing if something has changed since step 1, because a later token may have been accepted.
--
-- The result is 'done', 'changed', or 'locked' if `lock_timeout` has passed.

-- Locks the row of `store`, which keeps out prunes and other repairs. Returns false if step 1 is out of date.
create or replace function leasehold.begin_repair(cluster_id text, resets bigint) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform from leasehold.store as s
    where s.resets = begin_repair.resets and coalesce(s.cluster_id = begin_repair.cluster_id, true) for update;
  return found;
end $$;

-- Counts the repair. The wrong token may also have become the horizon, up to which `fence` accepts tokens from the future.
create or replace function leasehold.finish_repair(token bigint) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform setval('leasehold.prune_horizon', token) from leasehold.prune_horizon where last_value > token;
  update leasehold.store set resets = resets + 1;
end $$;

-- Lowers a mark to `token`. It waits for a transaction that has fenced the resource.
create or replace function leasehold.reset_mark(resource text, wrong_token bigint, wrong_sequence bigint, token bigint, cluster_id text,
                                                resets bigint) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform from leasehold.mark as m
    where m.resource = reset_mark.resource and (m.token, m.sequence) = (wrong_token, wrong_sequence) and m.token > reset_mark.token
    for update;
  if not found or not leasehold.begin_repair(cluster_id, resets) then
    return 'changed';
  end if;
  update leasehold.mark as m set token = reset_mark.token, sequence = 0, store_sequence = 0, answer = default
   where m.resource = reset_mark.resource;
  -- No value of a store has a larger token than its mark.
  update leasehold.value as v set token = reset_mark.token where v.resource = reset_mark.resource and v.token > reset_mark.token;
  perform leasehold.finish_repair(token);
  return 'done';
exception when lock_not_available then
  return 'locked';
end $$;

-- Lowers the highest floors to `token`, also those of prefixes. Other floors above `token` stay, because a prune may have set them
-- after step 2. It need not wait for fenced transactions, because their marks stay locked.
create or replace function leasehold.lower_floor(wrong_floor bigint, token bigint, cluster_id text, resets bigint) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if not leasehold.begin_repair(cluster_id, resets) then
    return 'changed';
  end if;
  if wrong_floor <= token
     or wrong_floor <> greatest((select last_value from leasehold.floor), (select max(floor) from leasehold.prefix_floor)) then
    return 'changed';
  end if;
  update leasehold.prefix_floor set floor = token where floor = wrong_floor;
  -- The trigger of that table has not run if a truncate has removed the wrong row.
  perform setval('leasehold.highest_prefix_floor', coalesce(max(floor), 0)) from leasehold.prefix_floor;
  perform setval('leasehold.floor', token) from leasehold.floor where last_value = wrong_floor;
  perform leasehold.finish_repair(token);
  return 'done';
exception when lock_not_available then
  return 'locked';
end $$;
