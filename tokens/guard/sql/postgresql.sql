-- Fencing for coordd leases, for PostgreSQL 12 or later. It is safe to run this again.

-- The highest token that has been claimed for each lease. Never delete a row.
CREATE TABLE IF NOT EXISTS coordd_fence (
  scope text COLLATE "C" NOT NULL PRIMARY KEY,
  token bigint NOT NULL CHECK (token BETWEEN 1 AND 9007199254740991)
);

-- coordd_guard fails unless the lease's fence equals the token, and keeps the fence from changing
-- until the transaction ends. Call it first in every transaction.
--
-- It raises CD001 if the fence is higher, and CD002 if it is lower or missing. The error's detail is
-- the fence, or 0. The server ends the transaction if the client stays silent for idle_seconds.
-- Zero keeps the connection's own settings.
CREATE OR REPLACE FUNCTION coordd_guard(lease text, fencing_token bigint, idle_seconds integer DEFAULT 30)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  fence bigint;
BEGIN
  IF num_nulls(lease, fencing_token, idle_seconds) > 0 THEN
    RAISE null_value_not_allowed USING MESSAGE = 'the arguments of coordd_guard must not be null';
  END IF;

  IF idle_seconds <> 0 THEN
    PERFORM set_config('idle_in_transaction_session_timeout', idle_seconds || 's', true);

    -- A server that is blocked on sending a result is not idle.
    PERFORM set_config('tcp_user_timeout', idle_seconds || 's', true);

    -- Nor is one that runs the statement of a client that has exited.
    BEGIN
      PERFORM set_config('client_connection_check_interval', '2s', true);
    EXCEPTION WHEN undefined_object OR invalid_parameter_value THEN
      NULL; -- The server is older than version 14, or its operating system lacks the check.
    END;
  END IF;

  -- Shared row locks overtake a waiting claim and can starve it, whereas advisory locks are fair.
  -- Safety depends only on the row lock.
  PERFORM pg_advisory_xact_lock_shared(hashtextextended('coordd_fence ' || lease, 0));
  SELECT token INTO fence FROM coordd_fence WHERE scope = lease FOR SHARE;

  IF fence > fencing_token THEN
    RAISE EXCEPTION USING ERRCODE = 'CD001', DETAIL = fence,
      MESSAGE = 'token ' || fencing_token || ' of lease "' || lease || '" is stale',
      HINT = 'A newer holder has claimed the fence. Stop working.';
  END IF;

  IF fence IS DISTINCT FROM fencing_token THEN
    RAISE EXCEPTION USING ERRCODE = 'CD002', DETAIL = coalesce(fence, 0),
      MESSAGE = 'token ' || fencing_token || ' of lease "' || lease || '" has not been claimed',
      HINT = 'Call coordd_claim and commit first. If you did, the database has lost the claim.';
  END IF;
END $$;

-- coordd_claim waits for the guarded transactions of former holders, and raises the lease's fence
-- to the token. It raises CD001 if the fence is higher. Call it in a transaction of its own, before
-- you read anything. It is safe to repeat.
--
-- After 10 s it disconnects the former holders, because no timeout ends a transaction whose client
-- pauses during a COPY or a pipeline. That needs their role, or the role pg_signal_backend.
CREATE OR REPLACE FUNCTION coordd_claim(lease text, fencing_token bigint)
RETURNS void LANGUAGE plpgsql SET lock_timeout = '10s' AS $$
DECLARE
  lock_key bigint := hashtextextended('coordd_fence ' || lease, 0);
  has_waited boolean := false;
BEGIN
  -- A repeated or stale claim must not hold up the current holder.
  WHILE NOT EXISTS (SELECT FROM coordd_fence WHERE scope = lease AND token >= fencing_token) LOOP
    BEGIN
      IF has_waited THEN
        PERFORM pg_terminate_backend(pid) FROM pg_locks
          WHERE locktype = 'advisory' AND granted AND objsubid = 1
            AND ((classid::bigint << 32) | objid::bigint) = lock_key
            AND pid IN (SELECT pid FROM pg_locks WHERE relation = 'coordd_fence'::regclass)
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database());
      END IF;
    EXCEPTION WHEN insufficient_privilege THEN
      RAISE WARNING 'cannot disconnect a former holder of lease "%": grant pg_signal_backend to %', lease, current_user;
    END;

    BEGIN
      PERFORM pg_advisory_xact_lock(lock_key);
      INSERT INTO coordd_fence AS f (scope, token) VALUES (lease, fencing_token)
        ON CONFLICT (scope) DO UPDATE SET token = excluded.token WHERE f.token < excluded.token;
      EXIT;
    EXCEPTION WHEN lock_not_available THEN
      has_waited := true;
    END;
  END LOOP;

  PERFORM coordd_guard(lease, fencing_token);
END $$;
