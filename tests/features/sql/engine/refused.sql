-- Each line gives an error. DuckDB would give another result than PostgreSQL, or PostgreSQL has no such construct.
'ab' ~ '\bab'
'ab' ~ '(?=a)'
'aa' ~ '(a)\1'
substring('ab' FROM 'a|ab')
regexp_replace('abc', 'x*', '-', 'g')
name ~ address FROM nodes
'a' SIMILAR TO 'a'
'a'::char(3)
'a' COLLATE "en_US"
'é' ~* 'É'
interval '1.5' hour
avg(port)::text FROM instances
sqrt(2.0)
ARRAY[[1, 2], [3, 4]]
array_agg(tags) FROM instances
array_agg(time) FROM check_history
jsonb_set('[1]', '{0}', '2')
to_char(now(), 'J')
to_char(1.5, '9.99')
now() AT TIME ZONE '+02'
now()::timestamp(0)
'infinity'::timestamptz
date '9999-12-31' + 1
interval '1 month' / 7
'10.0.0.1/8'::inet::cidr
SELECT * FROM nodes FOR UPDATE
SELECT * FROM nodes TABLESAMPLE SYSTEM (50)
SELECT * FROM nodes ORDER BY name FETCH FIRST 1 ROWS WITH TIES
SELECT * EXCLUDE (name) FROM nodes
SELECT name FROM nodes QUALIFY row_number() OVER () = 1
SELECT name FROM nodes GROUP BY ALL
SELECT * FROM nodes SEMI JOIN instances ON true
SELECT * FROM nodes ASOF JOIN instances ON name > node
SELECT * INTO other FROM nodes
string_agg(ORDER BY name) FROM nodes
1::ARRAY
if(true, 1, 2)
try_cast('a' AS int)
list_transform([1], x -> x)
