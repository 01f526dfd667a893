
-- The rest of a migration runs with the caller's settings.
perform set_config('lock_timeout', callers_lock_timeout, true);
perform set_config('client_min_messages', callers_min_messages, true);
perform set_config('search_path', callers_search_path, true);
end $install$;
