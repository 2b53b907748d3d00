-- Each line gives the same names, types and rows as in PostgreSQL, or the same SQLSTATE. SELECT may be left out.

-- Questions of operators
SELECT * FROM instances ORDER BY id
SELECT * FROM kv ORDER BY key
SELECT service, node, count(*) FROM check_history WHERE status = 'critical' AND time > now() - interval '100 years' GROUP BY 1, 2 ORDER BY 3 DESC, 1, 2
SELECT i.service FROM instances i JOIN nodes n ON n.name = i.node WHERE i.status = 'passing' GROUP BY 1 HAVING count(DISTINCT n.meta->>'zone') = 2
SELECT service, count(*) FILTER (WHERE status = 'passing') AS up, round(100.0 * count(*) FILTER (WHERE status = 'passing') / count(*), 1) FROM instances GROUP BY service
SELECT service, sum(port), sum(modify_index), avg(port), avg(modify_index), min(port), max(id) FROM instances GROUP BY 1
SELECT service, avg(CASE WHEN status = 'passing' THEN 1.0 ELSE 0 END), avg((status = 'passing')::int) * 100 FROM instances GROUP BY 1
SELECT count(*), sum(port), avg(port), max(port), string_agg(id, ','), array_agg(id), json_agg(id), bool_and(true) FROM instances WHERE false
SELECT service, string_agg(id, ', ' ORDER BY port DESC), array_agg(DISTINCT status), array_agg(port ORDER BY id), string_agg(DISTINCT node, ',') FROM instances GROUP BY 1
SELECT bool_or(status = 'critical'), every(port > 0), count(tags), count(DISTINCT (node, status)), sum(DISTINCT port % 3) FROM instances
SELECT n.name FROM nodes n LEFT JOIN instances i ON i.node = n.name WHERE i.id IS NULL
SELECT n.name, count(i), count(i.*) FROM nodes n LEFT JOIN instances i ON i.node = n.name GROUP BY n.name
SELECT name FROM nodes WHERE NOT EXISTS (SELECT FROM instances WHERE node = name)
SELECT name FROM nodes WHERE name NOT IN (SELECT service FROM check_history)
SELECT name, (SELECT count(*) FROM instances WHERE node = name), (SELECT max(port) AS top FROM instances i WHERE i.node = n.name) FROM nodes n
SELECT id FROM instances WHERE (node, status) IN (SELECT node, status FROM check_history) AND (service, 1) NOT IN (('db', 1), ('x', 2))
SELECT id FROM instances WHERE port > ALL (SELECT port FROM instances WHERE service = 'db') OR port = ANY (SELECT 8007)
SELECT DISTINCT ON (service) service, time, status FROM check_history ORDER BY service, time DESC
SELECT DISTINCT service FROM check_history ORDER BY service DESC
SELECT service FROM check_history ORDER BY 1 NULLS FIRST LIMIT 8 OFFSET 2
SELECT id FROM instances ORDER BY tags DESC, port OFFSET 1 ROWS FETCH FIRST 7 ROWS ONLY
SELECT id AS port FROM instances ORDER BY port LIMIT ALL
SELECT port % 2 AS port, count(*) FROM instances GROUP BY port
SELECT upper(service) AS s, count(*) FROM instances GROUP BY s ORDER BY count(*) DESC, s -- sorted
SELECT upper(service) || 'x', count(*) FROM instances GROUP BY upper(service)
SELECT meta->>'zone' AS zone, count(*) FROM nodes GROUP BY meta->>'zone' ORDER BY meta->>'zone' DESC
SELECT coalesce(meta->>'zone', 'none'), count(*) FROM nodes GROUP BY meta->>'zone'
SELECT service, status, count(*) FROM instances GROUP BY ROLLUP (service, status)
SELECT service, status, count(*) FROM instances GROUP BY GROUPING SETS ((service), (status), ())
SELECT * FROM instances JOIN check_history USING (node, service)
SELECT service, count(*) FROM instances FULL JOIN check_history USING (service) GROUP BY 1
SELECT * FROM (SELECT node, id FROM instances) a NATURAL JOIN (SELECT name AS node, address FROM nodes) b
SELECT a.id, b.id FROM instances a, instances b WHERE a.node = b.node AND a.id < b.id
SELECT count(*) FROM nodes n LEFT JOIN (instances i JOIN check_history h ON h.service = i.service) ON i.node = n.name CROSS JOIN kv
SELECT n.name, l.* FROM nodes n LEFT JOIN LATERAL (SELECT time FROM check_history WHERE node = n.name ORDER BY time DESC LIMIT 1) l ON true
SELECT node FROM instances UNION SELECT name FROM nodes UNION ALL SELECT NULL ORDER BY node DESC LIMIT 4
SELECT name FROM nodes EXCEPT SELECT node FROM instances INTERSECT SELECT node FROM check_history
SELECT node FROM instances EXCEPT ALL SELECT name FROM nodes
(SELECT port FROM instances ORDER BY 1 LIMIT 2) UNION ALL (SELECT modify_index FROM instances ORDER BY 1 DESC LIMIT 1)
WITH a AS (SELECT service, count(*) n FROM instances GROUP BY 1), b(top) AS MATERIALIZED (SELECT max(n) FROM a) SELECT * FROM a, b WHERE n = top
WITH nodes AS (SELECT name FROM nodes WHERE name > 'node-3') SELECT * FROM nodes
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5) SELECT sum(i) FROM n
VALUES (1, 'a'), (2, NULL) ORDER BY 1 DESC
SELECT * FROM (VALUES (1, 'a'), (3000000000, 'b')) v(n)
TABLE nodes
SELECT NAME, Address AS "Ip", nodes.name AS Other FROM NODES
SELECT index, lag(status) OVER w, lead(index, 2, 0) OVER w, row_number() OVER w, time - lag(time) OVER w FROM check_history WINDOW w AS (PARTITION BY node ORDER BY time)
SELECT id, rank() OVER (ORDER BY status), dense_rank() OVER (ORDER BY tags DESC), ntile(3) OVER (ORDER BY id), percent_rank() OVER (ORDER BY port), cume_dist() OVER (ORDER BY port) FROM instances
SELECT sum(port) OVER (ORDER BY id ROWS 2 PRECEDING), avg(port) OVER (PARTITION BY node), first_value(id) OVER (ORDER BY port), last_value(id) OVER (ORDER BY port ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING), nth_value(id, 2) OVER (ORDER BY port) FROM instances
SELECT index, count(*) OVER (ORDER BY time RANGE BETWEEN interval '6 hours' PRECEDING AND CURRENT ROW) FROM check_history
SELECT status, round(count(*) * 100.0 / sum(count(*)) OVER (), 2), count(*) / sum(count(*)) OVER () FROM instances GROUP BY 1
SELECT percentile_cont(0.95) WITHIN GROUP (ORDER BY port), percentile_disc(0.5) WITHIN GROUP (ORDER BY port DESC), percentile_disc(0.3) WITHIN GROUP (ORDER BY id), stddev(port::float), var_pop(port::float8) FROM instances
SELECT node, sum(d), avg(d), max(d), extract(epoch FROM sum(d)) FROM (SELECT node, lead(time) OVER (PARTITION BY node ORDER BY time) - time AS d FROM check_history) t GROUP BY 1
SELECT floor(extract(epoch FROM time) / 300) * 300 AS "time", count(*) FROM check_history WHERE time BETWEEN '2024-02-28T00:00:00Z' AND '2024-03-02T10:00:00.5Z' GROUP BY 1 ORDER BY 1
SELECT g, count(h.index) FROM generate_series('2024-02-27'::timestamptz, '2024-03-03', '1 day') g LEFT JOIN check_history h ON date_trunc('day', h.time) = g GROUP BY g ORDER BY g
SELECT * FROM (SELECT id FROM instances ORDER BY port DESC) t -- sorted
SELECT service, array_agg(id), json_agg(t) FROM (SELECT id, service FROM instances ORDER BY port DESC) t GROUP BY 1
SELECT service, array_to_string(array_agg(DISTINCT node), ', '), 'node-1' = ANY (array_agg(node)), (array_agg(id ORDER BY port DESC))[1] FROM instances GROUP BY 1
SELECT (SELECT count(*) FROM instances) / (SELECT count(*) FROM nodes)::numeric, (SELECT value FROM kv WHERE key = 'config/web')::json->'db'->>'host'
SELECT key FROM kv WHERE key LIKE 'config/w%' AND (value::jsonb->>'pool')::int > 5 OR value ~ '^\d+$' AND value::int > 5
SELECT service, grouping(service), grouping(status, service), count(*) FROM instances GROUP BY CUBE (service, status)
SELECT node, mode() WITHIN GROUP (ORDER BY service), mode() WITHIN GROUP (ORDER BY port DESC), mode() WITHIN GROUP (ORDER BY tags[1]) FROM instances GROUP BY 1
SELECT service, stddev(port), variance(port), stddev_pop(modify_index), var_pop(port * 0.5), round(stddev_samp(port), 2), stddev(1) FROM instances GROUP BY ROLLUP (service, id)
SELECT id, (service, port) > ('db', 8010), (tags[1], port) <= ('v1', 8021) FROM instances
SELECT name, meta::jsonb->'zone' = '"a"', meta::jsonb <> '{}', '{"rack": "7", "zone": "a"}' = meta::jsonb, '[1, 2]'::jsonb = '[2, 1]', '[1]'::jsonb = '[1.0]', '5'::jsonb->>0 FROM nodes
SELECT name, regexp_matches(address, '(\d+)\.(0)?', 'g'), (regexp_matches(name, '\d'))[1] FROM nodes
SELECT to_char(d, 'DD "days" HH24:MI:SS'), justify_hours(d * 30), justify_interval(d * -30), date_trunc('day', time, 'Europe/Berlin'), date_part('min', time), +index, to_hex(index) FROM (SELECT *, time - '2024-02-27' AS d FROM check_history) t

-- Errors
SELECT id, count(*) FROM instances
SELECT nothing FROM nodes
SELECT * FROM nothing
SELECT x.name FROM nodes
SELECT meta FROM nodes, instances
SELECT 1 FROM nodes, nodes
SELECT port AS p FROM instances WHERE p > 1
SELECT 1 FROM instances WHERE port
SELECT 1 FROM instances WHERE id = 1
SELECT 1 FROM instances WHERE port = 'x'
SELECT 1 FROM instances WHERE count(*) > 1
SELECT DISTINCT meta FROM nodes
SELECT DISTINCT node FROM instances ORDER BY port
SELECT (SELECT id FROM instances)
SELECT "NAME" FROM nodes
SELECT rowid FROM nodes
1 / 0
1.0 / 0
1 % 0
1::float / 0
2147483647 + 1
9223372036854775807 * 2
3000000000::int
1e308::float8 * 10
SELECT (SELECT '1e400')::float8 AS f, 1
id::int FROM instances
(meta->>'weight')::int FROM nodes
value::json FROM kv
substring('abc', 1, -1)
'2024-02-30x'::date
CASE WHEN true THEN 1 ELSE 'a'::text END
123.456::numeric(4, 2)

-- Numbers
7 / 2, -7 / 2, 7 % -2, -7 % 2, 7 / 2.0, 7.0 / 2, 7::float / 2, 1 / 3.0, 2 / 3.0, 100000 / 3.0, 1 / 30000.0, 0 / 3.0, -5.5 / 3, 1e3, .5, 1.50 + 1, 1.5 * 1.25, 5.5 % 2
1, -2147483648, 2147483648, 99999999999999999999, 1::int2 + 1::int2, 1::int2 + 1, 1 + 1::int8, 2 ^ 10, -2 ^ 2, 6 & 3, 6 | 3, - (1 + 1), 1::real / 4, 1::real + 1::real
2.5::int, 3.5::int, -2.5::int, 2.5::float::int, 3.5::float::int, ' 12 '::int, '1.50'::numeric, 1.255::numeric(5, 2), true::int, 2::bool, 0.1::float::numeric, (1 / 3::float)::numeric
round(2.5), round(2.5::float), round(-2.5), round(1.255, 2), round(1234.5, -2), round(5, 2), round(5), trunc(1.99), trunc(-1.999, 2), floor(-1.5), ceil(1.2), ceil(7), abs(-1.50), abs(-3), sign(-2.5), sign(3), mod(7, 3)
sqrt(16), power(2, 3), exp(1), ln(10), log(1000), pi(), random() < 1, floor(2.5::float), trunc(2.7::float)
flags, flags + 1, flags > 5, flags::text FROM kv
(meta->>'weight')::numeric, (meta->>'weight')::float * 2, (meta->>'rack')::int + 1, (meta->>'weight')::numeric / 7 FROM nodes
round(avg(port)), round(avg(port), 2), avg(port)::int, avg(port)::float, avg(port)::numeric(10, 1), round(avg(port::float)::numeric, 3), round(avg(port), 1) || '%' FROM instances
greatest(1, NULL, 3), least(1, 2::int8), greatest('a', 'B'), greatest(NULL, NULL), coalesce(NULL, 2), nullif(1, 1), nullif('a', 'b'), 1.0 = 1, 1 IN (1.0, 2), 0.5 < 0.75

-- Conditions
true, NULL, 'a', NULL::int, NULL AND false, NOT NULL::bool, 1 IN (2, NULL), 1 NOT IN (2, NULL), NULL IS NULL, 1 IS NOT NULL, NULL::bool IS NOT TRUE, 1 = 2 IS FALSE, 1 ISNULL
1 IS DISTINCT FROM NULL, NULL IS NOT DISTINCT FROM NULL, 2 BETWEEN 3 AND 1, 2 BETWEEN SYMMETRIC 3 AND 1, 2 NOT BETWEEN 1 AND 3, 'a' < 'B', 1 != 2, 'yes'::bool, EXISTS (SELECT 1)
CASE status WHEN 'passing' THEN 0 WHEN 'warning' THEN 1 END, CASE WHEN port > 8050 THEN 'high' ELSE id END, (CASE WHEN true THEN 1 END)::text, (port) FROM instances
CASE WHEN port = 8000 THEN NULL ELSE 10 / (port - 8000) END, (CASE WHEN port > 8010 THEN 'on' ELSE 'f' END)::bool FROM instances

-- Text
'a' || NULL, 'a' || 1, 1.50 || 'a', 'a' || true, concat('a', NULL, 1, true), concat_ws('-', 'a', NULL, 2), concat_ws(NULL, 'a'), true::text, E'a\n\\b\'', $$it's$$, 'it''s \n', format('%s:%s %%', 'a', NULL)
1::float::text, 0.1::float::text, 1e20::float::text, 0.00001::float::text, 0.0001::float::text, 0.50::text, 'abcdef'::varchar(3)::text, CAST(12 AS text), 'a' COLLATE "C", E'\x41\101\u00e9'
length('é'), octet_length('é'), upper('éa'), lower('ÉA'), initcap('hello wORLD-x1y'), initcap(''), initcap(NULL), reverse('abé'), repeat('ab', 2), repeat('a', -1), ascii('a'), ascii(''), chr(65), md5('a'), translate('abc', 'ab', 'x'), replace('aaa', '', 'b')
substring('hello' FROM 2 FOR 2), substring('hello', 0, 3), substr('hello', -1, 4), substr('hello', -2), substr('hello', 3), substring('hello' FOR 2), substr('hello', 9), substr('hello', NULL), substr('hello', -5, 2)
left('hello', 2), left('hello', -2), right('hello', 2), right('hello', -2), lpad('a', 3), rpad('abc', 2, 'x'), lpad('a', 4, 'xy'), lpad('a', -1), position('l' IN 'hello'), strpos('a', ''), starts_with('ab', 'a'), 'ab' ^@ 'b'
trim('  a '), trim(BOTH 'xy' FROM 'xyax'), trim(LEADING 'x' FROM 'xax'), trim(TRAILING FROM ' a '), ltrim(' a'), rtrim('a//', '/'), btrim('xax', 'x'), trim(E'\ta\u00a0')
split_part(key, '/', 1), split_part(key, '/', 3), split_part(key, '/', -1), split_part(value, '', 1), string_to_array(key, '/'), string_to_array(value, ','), string_to_array(key, NULL), string_to_array(key, '') FROM kv
key LIKE 'config/%', key LIKE '%\_1', key LIKE '%\%', key LIKE '%\\x', key NOT LIKE '%b_', key ILIKE 'CONFIG%', key LIKE '%!%' ESCAPE '!', key LIKE '%\x' ESCAPE '', key NOT ILIKE '%WEB', key LIKE key, key ~~ 'c%', key !~~ 'c%' FROM kv
id LIKE ANY (ARRAY['i1%', '%2']), id NOT LIKE ALL (ARRAY['i1%', '%2']), id ~ ANY ('{1,2}'), service ILIKE ANY ('{WEB}') FROM instances
output ~ '\d0%', output ~ '^HTTP 1', output ~* 'http', output !~ 'é.x$', output !~* '[[:alpha:]]{4} [1-2]', output ~ '\yx', output ~ '(10|2)0', output ~ '^x', regexp_like(output, 'http', 'i') FROM check_history
substring(address FROM '\d+$'), substring(address, '^(\d+)\.'), substring(name FROM 'z'), regexp_replace(address, '\.', '-'), regexp_replace(address, '(\d+)\.', '<\1\&>', 'g'), regexp_replace(name, '^(node|host)-', ''), regexp_match(address, '(\d+)\.(x)?'), regexp_match(name, 'z'), regexp_split_to_array(address, '\.') FROM nodes
encode(data, 'hex'), encode(data, 'base64'), length(data), data::text, md5(data), sha256(data), data = '42', data || '\x01' FROM kv
convert_from(data, 'UTF8'), convert_to(key, 'UTF8'), key::bytea, decode('YQ==', 'base64'), decode('ff', 'hex') FROM kv WHERE value IS NOT NULL

-- Arrays
tags[1], tags[0], tags[-1], tags[9], tags[1:2], tags[2:], tags[:1], tags[-1:1], tags[2:-1], tags[port - 7999], cardinality(tags), array_length(tags, 1), array_upper(tags, 1), array_lower(tags, 1), tags::text FROM instances
'v1' = ANY (tags), 'v1' <> ALL (tags), NOT 'v2' = ANY (tags), NULL = ANY (tags), tags @> ARRAY['v1'], tags @> '{}', tags <@ '{v1,v2,primary}', tags && ARRAY['v2', 'x'], tags = '{}', port = ANY ('{8000,8007}'), modify_index = ANY (ARRAY[3, 4]) FROM instances
tags || 'x'::text, tags || ARRAY['y'], tags || tags, 'x'::text || tags, array_append(tags, 'z'), array_prepend('z', tags), array_cat(tags, '{q}'), array_remove(tags, 'v1'), array_position(tags, 'primary'), array_to_string(tags, ','), coalesce(tags, '{}') FROM instances
ARRAY[1, NULL], 1 = ANY (ARRAY[2, NULL]), ARRAY[1, NULL] @> ARRAY[NULL::int], '{"a,b", c ,NULL,"x\"y"}'::text[], ARRAY[]::text[], ARRAY['1']::int[], array_to_string(ARRAY[1, NULL, 2], '-', '?'), array_to_string(ARRAY['a', NULL, 'b'], '-'), ARRAY[true]::text, ARRAY['null', 'a"b', NULL]::text, (string_to_array('a.b', '.'))[2]
ARRAY(SELECT id FROM instances WHERE node = name ORDER BY port DESC), ARRAY(SELECT 1 WHERE false) FROM nodes
SELECT id, unnest(tags), generate_series(1, 2) FROM instances
SELECT unnest(tags) AS tag, count(*) FROM instances GROUP BY 1 ORDER BY 2 DESC, 1
SELECT upper(unnest(tags)) AS tag, count(*) FROM instances GROUP BY tag
SELECT DISTINCT unnest(tags) FROM instances ORDER BY 1
SELECT tag, count(*) FROM instances, unnest(tags) tag GROUP BY tag
SELECT id, t.* FROM instances CROSS JOIN LATERAL unnest(tags) WITH ORDINALITY t(tag, n)
SELECT id, t FROM instances LEFT JOIN unnest(tags) AS t ON true
SELECT id FROM instances WHERE EXISTS (SELECT 1 FROM unnest(tags) t WHERE t LIKE 'v%')
SELECT * FROM generate_series(5, 1, -2), generate_series(1, 2) WITH ORDINALITY AS b, unnest(ARRAY['a']) WITH ORDINALITY
SELECT id, n, generate_subscripts(tags, 1) FROM instances, generate_series(1, port - 8080) AS s(n)
regexp_split_to_array('a', NULL), regexp_split_to_table('a, b', ',\s*'), string_to_table('a/b/c', '/')

-- JSON
meta, meta->'zone', meta->>'zone', meta->>'a/b', meta->>0, meta->>name, meta::jsonb, meta::text, meta::jsonb ? 'rack', meta::jsonb ?| ARRAY['rack', 'weight'], meta::jsonb ?& '{zone,rack}', meta::jsonb @> '{"zone": "a"}', meta::jsonb @> '{}' FROM nodes
SELECT d->'db', d->>'db', d->'db'->>'host', d->'db'->'ports'->-1, d->'list'->>0, d->'list'->>'0', d->>'rate', d->'none', d->>'none', d->>'on', d#>'{db,ports}', d#>>'{db,ports,1}', json_extract_path_text(d, 'db', 'host'), json_typeof(d->'pool'), json_array_length(d->'list'), d->>'*', d->>'' FROM (SELECT value::json d FROM kv WHERE key = 'config/web') t
SELECT d, d->'db', d->>'pool', (d->'pool')::int, (d->'on')::bool, d @> '{"host": "db1"}', d @> '{"db": {"ports": [2]}, "rate": 1.5, "none": null}', d->'list' ? 'a', d->'list' @> '"b"', '{"on": true}' <@ d, jsonb_typeof(d), jsonb_exists(d, 'x') FROM (SELECT value::jsonb d FROM kv WHERE key = 'config/web') t
'{"a": 1.5, "b": 1.50, "c": [1,2], "d": [1, 2]}'::json->>'b', '{"c": [1,2], "d": [1, 2]}'::json->'d', '{"a": "\u00e9"}'::json->>'a', '{"a": 12345678901234567890123}'::json->>'a'
SELECT name, e.* FROM nodes, json_each(meta) e
SELECT key, value, count(*) FROM nodes, LATERAL jsonb_each_text(meta::jsonb) GROUP BY 1, 2
SELECT k, v FROM kv, json_each_text(value::json) AS e(k, v) WHERE kv.key = 'config/web'
SELECT json_object_keys(meta), jsonb_object_keys(meta::jsonb) FROM nodes
SELECT e, e.value->>'a' FROM json_array_elements('[{"a": 1}, 2]') e
SELECT * FROM jsonb_array_elements_text('["a", null, 1]')
json_build_object('a', 1, 'b', tags, 'c', NULL, 'd', meta), json_build_array(id, true, 1.50), to_json(id), to_jsonb(tags), jsonb_build_object('bb', 1, 'c', id), row_to_json(i) FROM instances i
json_agg(port ORDER BY id), json_object_agg(id, status ORDER BY id), jsonb_agg(DISTINCT node), jsonb_object_agg(id, tags) FROM instances
SELECT json_agg(t ORDER BY index) FROM (SELECT time, index, service, output FROM check_history) t

-- Times
date_trunc('hour', time), date_trunc('week', time), date_trunc('MONTH', time), date_trunc('milliseconds', time), time::date, date(time), time::timestamp, time::text, date_trunc('day', time::date), date_bin('15 minutes', time, '2030-01-01') FROM check_history
extract(epoch FROM time), extract(year FROM time), extract(month FROM time), extract(day FROM time), extract(hour FROM time), extract(minute FROM time), extract(second FROM time), extract(milliseconds FROM time), extract(dow FROM time), extract(isodow FROM time), extract(doy FROM time), extract(week FROM time), extract(quarter FROM time), date_part('epoch', time), date_part('hour', time), extract(epoch FROM time::date), extract(epoch FROM time)::bigint, extract(epoch FROM time) / 60 FROM check_history
to_char(time, 'YYYY-MM-DD HH24:MI:SS.MS'), to_char(time, 'Dy DD Mon YY, HH12 AM "at" US'), to_char(time, 'Day Month FMDay IW DDD'), to_char(time::date, 'yyyy-mm-dd'), to_char(time, 'YYYY-MM-DD"T"HH24:00') FROM check_history
time - '2024-03-01 12:00+02', (time - '2024-03-01')::text, age(time, '2023-12-31 23:00'), age('2024-01-31', time), time + interval '1 month 1 day', time - interval '90 min', time + '1h', time::date + 1, time::date - date '2024-01-01', time::date + interval '1 hour', time > '2024-03-01', time::date = '2024-02-28', time >= date '2024-03-01' FROM check_history
time AT TIME ZONE 'UTC', time AT TIME ZONE 'America/New_York', time::timestamp AT TIME ZONE 'Europe/Berlin', timezone('Asia/Kolkata', time), to_timestamp(extract(epoch FROM time)), time::text::timestamptz, time::text::date, (index || ' minutes')::interval, index * interval '1.5 hours' FROM check_history
interval '1 day 2 hours', interval '5m', interval '5 ms', interval '1.5 days', interval '36 hours', interval '1' day, interval '2 weeks ago', interval '-1 day +02:03:04.5', '1 year 14 mons'::interval, 'PT1H30M'::interval, interval '90', interval '1h30m', interval '1 mon', interval '1 d', interval '300s', interval '1 w', interval '1 y'
interval '1 day' / 7, interval '1 day' * 1.5, - interval '1 hour', interval '1 day' = interval '24 hours', interval '1 mon' > '29 days', extract(epoch FROM interval '1 year 1 mon 1 day 1.5 s'), extract(hour FROM interval '50 hours'), extract(day FROM interval '50 hours'), date_trunc('minute', interval '1 day 90.5 s'), make_interval(hours => 2, secs => 1.5), make_interval(0, 1)
interval '1 year 2 months 1 day'::text, interval '-1 day 1 hour'::text, interval '0'::text, interval '-1 month -100 hours'::text, interval '1.25 s'::text
timestamp '2024-01-01 10:00+05', timestamptz '2024-01-01T10:00:00.1234567Z', '2024-01-01 23:30:00 UTC'::date, make_date(2024, 2, 29), to_timestamp(1700000000), current_date = now()::date, current_timestamp = now(), localtimestamp < 'tomorrow', age(now()) < '1 day', pg_catalog.length('a')
SELECT t::timestamptz, t::timestamp, t::date FROM unnest(ARRAY['2024-02-29T23:11:12.1234567-03', '2024-02-29 10:11Z', '2024-02-29']) t

-- Other names of the same functions
pow(2, 2), ceiling(1.5), log10(100), char_length('é'), character_length('é'), array_to_json(ARRAY[1, NULL]), jsonb_build_array(1, 'a'), statement_timestamp() > '2024-01-01', transaction_timestamp() = now(), clock_timestamp() > '2024-01-01'
stddev_pop(port::float), stddev_samp(port::float), variance(port::float), var_samp(port::float), avg(port::float), sum(port::float) FROM instances
jsonb_array_length('[1]'), json_extract_path('{"a": [1]}', 'a', '0'), jsonb_extract_path('{"a": {"b":1}}', 'a'), jsonb_extract_path_text('{"a": 1}', 'a'), json_array_elements_text('[1, "a"]'), jsonb_array_elements('[[1,2]]')
SELECT * FROM jsonb_each('{"bb": [1,2], "c": null}') WITH ORDINALITY
-- Changes and text of jsonb, several arrays in unnest, and patterns from constants
SELECT value::jsonb::text, value::jsonb->>'db', value::jsonb::json FROM kv WHERE key = 'config/web'
SELECT x::jsonb::text FROM unnest(ARRAY['{}', ' [ ] ', ' 1.50', '"[\u00e9\/"', NULL, '[[],{},[[null]],"]",{"bb":1,"é":2,"c":{"x":1,"x":[2]},"":"a, \"b\": \\"}]', '[0.1234567890123456789]']) x
SELECT jsonb_agg(jsonb_build_object('tags', tags, 'id', id) ORDER BY id) FROM instances
SELECT a::jsonb || b::jsonb FROM unnest(ARRAY['{"a":1,"b":{"c":1}}', '{}', '[1]', '"x"', NULL]) a, unnest(ARRAY['{"b":{"d":null}}', '[]', '[[2]]', 'null', NULL]) b
SELECT a::jsonb - b FROM unnest(ARRAY['{"a":"b","b":{"a":1}}', '{}', '["a",1,"a","["]', NULL]) a, unnest(ARRAY['a', 'b', '1', '[', NULL]) b
SELECT '1'::jsonb - 'a'
SELECT meta::jsonb || '{"zone":"c"}', (meta::jsonb - 'zone')->>'rack' FROM nodes
SELECT jsonb_set(value::jsonb, '{db,host}', '"db2"')::text, jsonb_set(value::jsonb, '{new}', (SELECT to_jsonb(1))) FROM kv WHERE key = 'config/web'
SELECT jsonb_set(a::jsonb, '{a,b,c}', b::jsonb) FROM unnest(ARRAY['{"a":{"b":{"c":1,"d":2}}}', '{"a":{"b":{}}}', '{"a":{}}', '{"a":1}', '{"b":"a","c":{}}', NULL]) a, unnest(ARRAY['[1]', NULL]) b
SELECT jsonb_set('1', '{a}', '1')
SELECT * FROM unnest(ARRAY['a','b'], ARRAY[1], NULL::text[]) t
SELECT * FROM unnest(ARRAY[1], ARRAY['a','b']) WITH ORDINALITY t(a, b, n)
SELECT id ~ ('^' || 'i1'), id ~ ('^' || NULL), array_replace(tags, 'v1', NULL) FROM instances
SELECT width_bucket(port, 8010, 8080, 5), width_bucket(port, 8000, 8084, 12), width_bucket(NULL::int, 0, 1, 2) FROM instances
SELECT doc['db']['host'], doc['list']['1'], doc['none'], doc['x'] FROM (SELECT value::jsonb AS doc FROM kv WHERE key = 'config/web') t
SELECT jsonb_set(jsonb_set(jsonb_set(value::jsonb, '{a}', '1'), '{db,b}', '2'), '{c}', '3') - 'on' - 'list' || '{"z":1}' FROM kv WHERE key = 'config/web'
SELECT jsonb_each_text.* FROM kv, jsonb_each_text(value::jsonb) WHERE key = 'config/web'
SELECT e FROM kv, jsonb_each_text(value::jsonb) t(k, e) WHERE kv.key = 'config/web'
SELECT meta || 'x', meta || '{}' FROM nodes
SELECT 'x' || meta, name || meta, meta || name FROM nodes
SELECT ARRAY[meta::jsonb]::text, concat(meta::jsonb) FROM nodes
SELECT json_build_object('a', meta::jsonb) FROM nodes
SELECT 'a' || 'b', count(*) FROM nodes GROUP BY 'a' || 'b' ORDER BY 'a' || 'b'
SELECT '[1e-20]'::jsonb = '[0]', '[1.0]'::jsonb = '[1]', '[0.1]'::jsonb @> '0.10'
-- postgres_fdw sends functions that have a special syntax as ordinary calls.
"position"('hello', 'l'), pg_catalog.position('hello', 'o'), "substring"('hello', 2, 2), "substring"('hello', 'l+'), "extract"('year', date '2024-01-02')
-- An operator after a literal with a type applies to the converted value.
timestamptz '2024-01-02 10:00+03'::text, timestamp '2024-01-02 10:00'::date, date '2024-01-02 10:00'::timestamp, inet '::1'::text, jsonb '{"a": 1}'->>'a'
json_build_object(timestamptz '2024-01-02 10:00', 1, timestamp '2024-01-02 10:00', 2, true, 3, date '2024-01-02', 4)
nullif(date '2024-01-02', now()), nullif(timestamp '2024-01-02 10:00', now()), nullif(date '2024-01-02', timestamp '2024-01-02')
