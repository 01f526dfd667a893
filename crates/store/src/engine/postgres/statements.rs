//! The prepared statements of a connection.

use futures_util::future::try_join_all;
use tokio_postgres::{Client, Error, Statement};

macro_rules! statements {
    ($($(#[doc = $about:literal])* $name:ident: $sql:expr;)+) => {
        #[derive(Debug)]
        pub(super) struct Statements { $($(#[doc = $about])* pub(super) $name: Statement),+ }

        impl Statements {
            pub(super) async fn prepare(client: &Client) -> Result<Self, Error> {
                let all = try_join_all([$($sql),+].map(|sql| client.prepare(sql))).await?;
                let mut all = all.into_iter();
                Ok(Self { $($name: all.next().expect("each text was prepared")),+ })
            }
        }
    };
}

/// The text of the `state` statement.
macro_rules! state {
    () => {
        "select s.*, s::text as summary,
           (select bytes from leasehold.value where resource = '' and key = 'counter') as counter
         from (
           select database_id # s.tableoid::bigint as tables_id, l.server as server_id, l.timeline,
             cluster_id, cluster_id is not null and not exists (
               select from leasehold.binding b where b.tables = l.tables and b.written_by = b.xmin
               and (b.timeline is null or l.timeline in (0, b.timeline))) as is_restored,
             resets, first_revision, restore_id, restore_sequence,
             hashtextextended(concat_ws(' ', extract(epoch from pg_postmaster_start_time()),
                                        l.timeline, l.tables, cluster_id), 0) as run,
             (select last_value from leasehold.floor) as floor,
             (select max(floor) from leasehold.prefix_floor) as highest_prefix_floor,
             current_setting('default_transaction_read_only')::bool as is_read_only,
             current_setting('synchronous_standby_names') as standbys
           from leasehold.store s, leasehold.location l offset 0) s"
    };
}

statements! {
    /// Locks the high-water marks of resources, skipping locked rows.
    lock: "select resource, token, store_sequence, revision, answer from leasehold.mark
           where resource = any($1) order by resource for update skip locked";
    /// Waits for the lock on one high-water mark.
    lock_one: "select from leasehold.mark where resource = $1 for update";
    /// Waits for a transaction that inserts the first high-water mark of a resource.
    lock_name: "select pg_advisory_xact_lock(hashtextextended($1, 7300))";
    /// Reserves the names of new resources, and returns the names that other transactions have
    /// reserved. `fence` does the same.
    locked_names: "select n.resource from unnest($1::text[]) as n(resource)
                   where not pg_try_advisory_xact_lock(hashtextextended(n.resource, 7300))";
    /// Which of these resources have a high-water mark.
    known: "select resource from leasehold.mark where resource = any($1)";
    /// Settings and counters of the whole store. The id is mixed with the table's OID, because a
    /// restored dump has the same stored id but a new table. `is_restored`: the store was bound,
    /// but not at this location. `run` changes whenever the database may have lost a commit.
    /// `summary` has all columns except the counter, on which no read or write depends.
    state: state!();
    /// The first check of a guess. Locks the high-water marks of the resources $1 if they are $2 to
    /// $5, and reserves the names $6 of new resources.
    lock_guessed: "select set_config('leasehold.may_write', case when
                     cardinality($1::text[]) = (
                       select count(*)
                       from unnest($1, $2::int8[], $3::int8[], $4::int8[], $5::bytea[])
                         as g(resource, token, sequence, revision, answer), lateral (
                           select from leasehold.mark m where m.resource = g.resource
                           and (m.token, m.store_sequence, m.revision, m.answer)
                             = (g.token, g.sequence, g.revision, g.answer)
                           for update skip locked) l)
                     and not exists (
                       select from unnest($6::text[]) as n(resource)
                       where not pg_try_advisory_xact_lock(hashtextextended(n.resource, 7300)))
                     then 'locked' else 'off' end, true)";
    /// The second check of a guess. Returns the `state`, and allows changes if
    ///
    /// * the first check has passed,
    /// * the summary of the state is $1,
    /// * the resources $2 have no high-water mark,
    /// * the values of $3 and $4 have the versions $5 and the lengths $6, or are missing for null,
    /// * and no floor of a prefix of the resources $7 is above their tokens $8.
    check_guess: concat!(
        "select *, set_config('leasehold.may_write', case when
           current_setting('leasehold.may_write') = 'locked' and summary = $1
           and not exists (select from leasehold.mark where resource = any($2))
           and not exists (
             select from unnest($3::text[], $4::text[], $5::int8[], $6::int8[])
               as g(resource, key, version, length) left join lateral (
                 select version, octet_length(bytes) + appended as length from leasehold.value
                 where resource = g.resource and key = g.key limit 1) v on true
             where (v.version, v.length) is distinct from (g.version, g.length))
           and not exists (
             select from unnest($7::text[], $8::int8[]) as g(resource, token), lateral (
               select from leasehold.prefix_floor
               where floor > g.token and starts_with(g.resource, prefix) limit 1) f)
           then 'on' else 'off' end, true) = 'on' as is_right
         from (", state!(), ") as state");
    /// After a wrong guess: the high-water marks of resources, with the columns of `lock`.
    correct_guess: "select resource, token, store_sequence, revision, answer from leasehold.mark
                    where resource = any($1) and current_setting('leasehold.may_write') = 'off'";
    /// The floors above the token $2 that apply to one of the resources $1.
    floors: "select prefix, floor from leasehold.prefix_floor where floor > $2
             and exists (select from unnest($1::text[]) as r where starts_with(r, prefix))";
    /// The versions and lengths of values. The `limit` clause forces one index lookup for each key,
    /// even if the table is still small.
    stats: "select v.resource, v.key, v.version, (octet_length(v.bytes) + v.appended)::int8
            from unnest($1::text[], $2::text[]) as u(resource, key), lateral (
              select * from leasehold.value where resource = u.resource and key = u.key limit 1) v";
    /// Inserts new high-water marks. Fails if another transaction has inserted one of them.
    add_marks: "insert into leasehold.mark (resource, token, store_sequence, revision, answer)
                select * from unnest($1::text[], $2::int8[], $3::int8[], $4::int8[], $5::bytea[])
                where current_setting('leasehold.may_write') = 'on'";
    /// Changes high-water marks ($1 to $5) and sets values ($6 to $10). A new token resets the
    /// `sequence` column, which the SQL function `leasehold.fence()` uses.
    ///
    /// It changes existing rows by upserts. An update would need a join, and the planner can choose
    /// a slow one.
    write: "with marks as (
              insert into leasehold.mark as m (resource, token, store_sequence, revision, answer)
              select * from unnest($1::text[], $2::int8[], $3::int8[], $4::int8[], $5::bytea[])
              where current_setting('leasehold.may_write') = 'on'
              on conflict (resource) do update
              set token = excluded.token, store_sequence = excluded.store_sequence,
                  revision = excluded.revision, answer = excluded.answer,
                  sequence = case when m.token = excluded.token then m.sequence else 0 end)
            insert into leasehold.value
            select * from unnest($6::text[], $7::text[], $8::int8[], $9::int8[], $10::bytea[])
            where current_setting('leasehold.may_write') = 'on'
            on conflict (resource, key) do update
            set version = excluded.version, token = excluded.token, bytes = excluded.bytes,
                appended = 0";
    /// Appends $5 to the pieces with the numbers $6: see `crates/fence/postgresql/pieces.sql`.
    /// Piece 0 is the value's own row. For other pieces, its `bytes` are not copied.
    append: "with appends as (
               select * from unnest($1::text[], $2::text[], $3::int8[], $4::int8[], $5::bytea[],
                                    $6::int4[]) as a(resource, key, version, token, bytes, piece)
               where current_setting('leasehold.may_write') = 'on'),
             pieces as (
               insert into leasehold.value as p
               select '', leasehold.piece_key(resource, key, piece), 0, 0, bytes
               from appends where piece > 0 and bytes <> ''
               on conflict (resource, key) do update set bytes = p.bytes || excluded.bytes),
             flag as (
               insert into leasehold.value select '', 'pieces', 0, 0, '' from appends
               where piece > 0 limit 1 on conflict do nothing)
             insert into leasehold.value as v
             select resource, key, version, token, case when piece = 0 then bytes else '' end,
                    case when piece = 0 then 0 else octet_length(bytes) end from appends
             on conflict (resource, key) do update
             set version = excluded.version, token = excluded.token,
                 bytes = case when excluded.bytes = '' then v.bytes
                              else v.bytes || excluded.bytes end,
                 appended = v.appended + excluded.appended";
    delete: "delete from leasehold.value v using unnest($1::text[], $2::text[]) as d(resource, key),
               lateral (select ctid from leasehold.value
                        where resource = d.resource and key = d.key limit 1) as found
             where v.ctid = found.ctid and current_setting('leasehold.may_write') = 'on'";
    /// Reads a resource's high-water mark and at most $5 keys that are >= $2, > $3 and < $4. The
    /// first value beyond $6 bytes is null, and ends the result.
    read: "select m.token, m.store_sequence, v.key, v.version, v.token,
                  case when v.total > $6 then null when v.appended = 0 then v.bytes
                       else v.bytes || leasehold.read_pieces($1, v.key, v.appended) end
           from (select) as one left join leasehold.mark m on m.resource = $1
           left join lateral (
             select *, sum(size) over (order by key) as total
             from (select key, version, token, bytes, appended,
                          octet_length(key) + octet_length(bytes) + appended as size
                   from leasehold.value
                   where resource = $1 and key >= $2 and key > $3 and key < $4
                   order by key limit $5) p) v on v.total - v.size <= $6
           order by v.key";
    /// Changes the cluster from $2 to $1. With $3, the stored cluster does not count.
    set_cluster: "update leasehold.store set cluster_id = $1
                  where ($3 or cluster_id is not distinct from $2) and restore_sequence = 0";
    /// Sets the counter to $1, if it is $2 or that is null. It is a row of the table `value`
    /// that no request can name.
    set_counter: "insert into leasehold.value as v values ('', 'counter', 0, 0, $1)
                  on conflict (resource, key) do update set bytes = $1
                  where v.bytes = coalesce($2, v.bytes)";
    /// Unbinds the store as a restore does, so that `leasehold.raise_floor` can bind it again.
    unbind: "update leasehold.binding set tables = ''";
    /// Records the location of the tables, and with $1 also the timeline.
    bind: "with old as (delete from leasehold.binding)
           insert into leasehold.binding
           select tables, case when $1 then timeline end, pg_current_xact_id()::xid
           from leasehold.location";
    /// Adds the timeline to a valid binding if $1 is true, and removes it otherwise.
    follow_allow_unreplicated: "update leasehold.binding b
                    set timeline = case when $1 then l.timeline end,
                        written_by = pg_current_xact_id()::xid
                    from leasehold.location l
                    where b.written_by = b.xmin and (b.timeline is null) = $1
                      and coalesce(b.timeline, l.timeline) = l.timeline";
    /// The steps of `leasehold.raise_floor` besides the floor: skips revisions, and replaces the
    /// transaction id of another server.
    after_restore: "update leasehold.store set first_revision =
                      greatest(first_revision, (select max(revision) from leasehold.mark))
                      + (1::bigint << 40) + (random() * (1::bigint << 44))::bigint
                    returning setval('leasehold.last_prune', pg_current_xact_id()::text::int8)";
    /// Lowers the floors that are exactly $1 to $2.
    lower_floors: "with prefixes as (update leasehold.prefix_floor set floor = $2 where floor = $1)
                   select setval('leasehold.floor', $2) from leasehold.floor where last_value = $1";
    /// After a repair, lowers the token up to which `fence` accepts tokens from the future to $1. A
    /// role that got its privileges under the schema of 0.1.0 has none for that sequence.
    lower_horizon: "select case when has_sequence_privilege(id, 'select')
                                 and has_sequence_privilege(id, 'update')
                      then case when pg_sequence_last_value(id) > $1 then setval(id, $1) end end
                    from to_regclass('leasehold.prune_horizon') as id";
    set_resets: "update leasehold.store set resets = $1 where resets = $2";
    raise_floor: "select setval('leasehold.floor', greatest($1, last_value)) from leasehold.floor";
    /// Serializes prunes. Also reports whether the installed `fence` supports prefix floors.
    lock_store: "select exists (
                   select from pg_proc where pronamespace = 'leasehold'::regnamespace
                   and proname = 'fence' and strpos(prosrc, 'leasehold.last_prune') > 0)
                 from leasehold.store for update";
    /// Raises the floor of the prefix $1 to $3, and deletes the floors of longer prefixes that are
    /// not higher. $2 is the end of the prefix's range.
    raise_prefix_floor: "with replaced as (
                           delete from leasehold.prefix_floor
                           where prefix > $1 and prefix < $2 and floor <= $3),
                         raised as (
                           insert into leasehold.prefix_floor as p values ($1, $3)
                           on conflict (prefix) do update set floor = $3 where p.floor < $3
                           returning 1)
                         select setval('leasehold.last_prune', pg_current_xact_id()::text::int8)
                         from raised";
    /// The first $4 marks whose resource is >= $1, > $2 and < $3.
    examine: "select resource from leasehold.mark
              where resource >= $1 and resource > $2 and resource < $3 order by resource limit $4";
    /// The first resource after $1 that has no values, and whose token is below $2.
    next_unused_mark: "select resource from leasehold.mark m where resource > $1 and token < $2
                       and not exists (select from leasehold.value v where v.resource = m.resource)
                       order by resource limit 1";
    pruned_prefixes: "select prefix from leasehold.prefix_floor where floor <= $1 order by prefix";
    /// Locks the high-water marks in $1 whose token is below $2, skipping locked rows.
    lock_old: "select resource from leasehold.mark where resource = any($1) and token < $2
               for update skip locked";
    /// Deletes the locked high-water marks whose resources have no values, and returns their count.
    /// Later writes to these resources never reuse a version.
    delete_marks: "with deleted as (
                     delete from leasehold.mark m where resource = any($1) and not exists (
                       select from leasehold.value v where v.resource = m.resource)
                     returning revision)
                   update leasehold.store set first_revision =
                     greatest(first_revision, (select max(revision) from deleted))
                   returning (select count(*) from deleted)";
    /// Whether there are any high-water marks or values.
    has_rows: "select exists (select from leasehold.mark)
                   or exists (select from leasehold.value where resource > '')";
    set_restore: "update leasehold.store
                  set cluster_id = $1, restore_id = $2, restore_sequence = $3, first_revision = $4
                  returning setval('leasehold.last_prune', pg_current_xact_id()::text::int8)";
    /// Stores the values of a backup, and raises the high-water marks to their tokens.
    restore: "with part as (
                select * from unnest($1::text[], $2::text[], $3::int8[], $4::int8[], $5::bytea[])
                  as p(resource, key, version, token, bytes)),
              marks as (
                insert into leasehold.mark as m (resource, token, sequence, revision)
                select resource, max(token), -1, max(version) from part group by resource
                on conflict (resource) do update
                set token = greatest(m.token, excluded.token),
                    revision = greatest(m.revision, excluded.revision))
              insert into leasehold.value select * from part on conflict do nothing";
    discard_values: "delete from leasehold.value where ctid = any(array(
                       select ctid from leasehold.value where resource > ''
                       order by resource, key limit $1))";
    /// Deletes up to $1 high-water marks of an unfinished restore. `fence` works during a restore,
    /// so the marks that it has used must stay.
    discard_marks: "delete from leasehold.mark where ctid = any(array(
                      select ctid from leasehold.mark where sequence = -1
                      order by resource limit $1))";
    /// Keeps the invariant that no value has a larger token than its resource's high-water mark.
    lower_tokens: "update leasehold.value set token = $2 where resource = $1 and token > $2";
    /// `writers` lists the transactions that lock or change high-water marks. The next statement
    /// checks whether they are still open.
    writers: "select coalesce(array_agg(distinct virtualtransaction), '{}') from pg_locks
              where relation = 'leasehold.mark'::regclass and pid <> pg_backend_pid()
                and database = (select oid from pg_database where datname = current_database())
                and mode not in ('AccessShareLock', 'ShareUpdateExclusiveLock')";
    still_open: "select 1 from pg_locks where virtualtransaction = any($1) limit 1";
    /// For the first $4 keys after the resource $1 and the key $2, in resources below $3: each
    /// resource, its last key, the number of its keys, and their bytes.
    key_sizes: "select resource, max(key), count(*), sum(size)::int8 from (
                  select resource, key,
                    octet_length(resource) + octet_length(key) + octet_length(bytes) + appended as size
                  from leasehold.value
                  where (resource, key) > ($1, $2) and resource > '' and resource < $3
                  order by resource, key limit $4) v
                group by resource order by resource";
    /// Counts accepted writes, marks and values, and finds the highest token.
    sizes: "select least(coalesce(sum(revision), 0), 9223372036854775807)::int8, count(*),
                   max(token), (select count(*) from leasehold.value where resource > '')
            from leasehold.mark";
}
