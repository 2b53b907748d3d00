-- version
SELECT current_setting('server_version_num')::int/100 as version;

-- timescaledb
SELECT extversion FROM pg_extension WHERE extname = 'timescaledb';

-- schemas
SELECT schema_name AS "name" FROM information_schema.schemata
WHERE schema_name NOT IN ('information_schema', 'pg_catalog', '_timescaledb_cache', '_timescaledb_catalog',
  '_timescaledb_internal', '_timescaledb_config', 'timescaledb_information', 'timescaledb_experimental') ORDER BY schema_name;

-- tables
SELECT CASE WHEN quote_ident(table_schema) IN (
  SELECT CASE WHEN trim(s[i]) = '"$user"' THEN user ELSE trim(s[i]) END
  FROM generate_series(
      array_lower(string_to_array(current_setting('search_path'),','),1),
      array_upper(string_to_array(current_setting('search_path'),','),1)
    ) as i,
    string_to_array(current_setting('search_path'),',') s
  )
  THEN quote_ident(table_name) ELSE quote_ident(table_schema) || '.' || quote_ident(table_name) END AS "table"
FROM information_schema.tables
WHERE quote_ident(table_schema) NOT IN ('information_schema', 'pg_catalog', '_timescaledb_cache', '_timescaledb_catalog',
  '_timescaledb_internal', '_timescaledb_config', 'timescaledb_information', 'timescaledb_experimental')
ORDER BY CASE WHEN quote_ident(table_schema) IN (
  SELECT CASE WHEN trim(s[i]) = '"$user"' THEN user ELSE trim(s[i]) END
  FROM generate_series(
      array_lower(string_to_array(current_setting('search_path'),','),1),
      array_upper(string_to_array(current_setting('search_path'),','),1)
    ) as i,
    string_to_array(current_setting('search_path'),',') s
  ) THEN 0 ELSE 1 END, 1;

-- columns
SELECT quote_ident(column_name) AS "column", data_type AS "type" FROM information_schema.columns
WHERE CASE WHEN array_length(parse_ident('check_history'),1) = 2
  THEN quote_ident(table_schema) = (parse_ident('check_history'))[1] AND quote_ident(table_name) = (parse_ident('check_history'))[2]
  ELSE quote_ident(table_name) = 'check_history' AND quote_ident(table_schema) IN (
  SELECT CASE WHEN trim(s[i]) = '"$user"' THEN user ELSE trim(s[i]) END
  FROM generate_series(
      array_lower(string_to_array(current_setting('search_path'),','),1),
      array_upper(string_to_array(current_setting('search_path'),','),1)
    ) as i,
    string_to_array(current_setting('search_path'),',') s
  ) END;

-- columns with a schema
SELECT quote_ident(column_name) AS "column", data_type AS "type" FROM information_schema.columns
WHERE CASE WHEN array_length(parse_ident('public.check_history'),1) = 2
  THEN quote_ident(table_schema) = (parse_ident('public.check_history'))[1] AND quote_ident(table_name) = (parse_ident('public.check_history'))[2]
  ELSE quote_ident(table_name) = 'public.check_history' AND quote_ident(table_schema) IN (
  SELECT CASE WHEN trim(s[i]) = '"$user"' THEN user ELSE trim(s[i]) END
  FROM generate_series(
      array_lower(string_to_array(current_setting('search_path'),','),1),
      array_upper(string_to_array(current_setting('search_path'),','),1)
    ) as i,
    string_to_array(current_setting('search_path'),',') s
  ) END;

-- $__timeGroupAlias and $__timeFilter
SELECT floor(extract(epoch from status_since)/300)*300 AS "time", count(*) FROM checks
WHERE status_since BETWEEN '2020-01-01T10:15:07.123Z' AND '2120-01-01T16:15:07.123456789Z' GROUP BY 1 ORDER BY 1;

-- $__timeGroup below a second
SELECT floor(extract(epoch from status_since)/0.5)*0.5 AS "time", status AS metric, count(*) FROM checks GROUP BY 1, 2 ORDER BY 1;

-- $__timeEpoch, $__timeFrom and $__timeTo
SELECT extract(epoch from status_since) as "time", id FROM checks
WHERE status_since >= '2020-01-01T10:15:07.123Z' AND status_since < '2120-01-01T16:15:07Z' ORDER BY 1;

-- $__unixEpochGroupAlias and $__unixEpochFilter
SELECT floor((seconds)/60)*60 AS "time", count(*) FROM (SELECT extract(epoch from status_since)::bigint AS seconds FROM checks) c
WHERE seconds >= 1577873707 AND seconds <= 4733568907 GROUP BY 1 ORDER BY 1;

-- $__unixEpochNanoFilter
SELECT count(*) FROM (SELECT extract(epoch from status_since)::bigint * 1000000000 AS nanoseconds FROM checks) c
WHERE nanoseconds >= 1577873707123000000 AND nanoseconds <= 4733568907123000000;
