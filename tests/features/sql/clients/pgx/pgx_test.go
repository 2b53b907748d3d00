// Checks of the SQL port with pgx. compiled_drivers.py provides the agent, its data and the environment.
package pgxclient

import (
	"context"
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

var (
	ctx     = context.Background()
	service = os.Getenv("SERVICE")
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func expect(t *testing.T, expected, actual any) {
	t.Helper()
	if !reflect.DeepEqual(expected, actual) {
		t.Fatalf("expected %v, found %v", expected, actual)
	}
}

func connect(t *testing.T, options string) *pgx.Conn {
	connection, err := pgx.Connect(ctx, "user=test dbname=discovery sslmode=verify-ca "+options)
	must(t, err)
	t.Cleanup(func() { connection.Close(ctx) })
	return connection
}

func inAllModes(t *testing.T, check func(*testing.T, *pgx.Conn)) {
	for _, mode := range []string{"cache_statement", "cache_describe", "describe_exec", "exec", "simple_protocol"} {
		t.Run(mode, func(t *testing.T) { check(t, connect(t, "default_query_exec_mode="+mode)) })
	}
}

func TestCatalogIsReadWithParameters(t *testing.T) {
	inAllModes(t, func(t *testing.T, connection *pgx.Conn) {
		must(t, connection.Ping(ctx))
		for range 2 {
			var port int
			var tags []string
			var meta map[string]string
			var since time.Time
			must(t, connection.QueryRow(ctx, `SELECT port, tags, meta, status_since FROM instances
				WHERE service = $1 AND port > $2 AND port = ANY($3) AND status_since > $4 ORDER BY port LIMIT $5`,
				service, 8001, []int{8001, 8003, 8004}, time.Now().Add(-time.Hour), 1).Scan(&port, &tags, &meta, &since))
			expect(t, []any{8003, []string{"a", "b c"}, "é", true}, []any{port, tags, meta["zone"], time.Since(since) < time.Hour})
		}
	})
}

func TestParametersReturnUnchanged(t *testing.T) {
	inAllModes(t, func(t *testing.T, connection *pgx.Conn) {
		moment := time.Date(2024, 1, 2, 3, 4, 5, 6000, time.FixedZone("", -5*3600))
		values := []any{true, int16(-3), int64(1 << 40), 0.1, "é'\\", []byte{0, 255}, []string{"", "NULL", `"`}, 90 * time.Minute}
		var found time.Time
		targets := []any{&found}
		for _, value := range values {
			targets = append(targets, reflect.New(reflect.TypeOf(value)).Interface())
		}
		must(t, connection.QueryRow(ctx,
			"SELECT $1::timestamptz, $2::bool, $3::int2, $4::int8, $5::float8, $6::text, $7::bytea, $8::text[], $9::interval",
			append([]any{moment}, values...)...).Scan(targets...))
		expect(t, moment.UTC(), found.UTC())
		for index, value := range values {
			expect(t, value, reflect.ValueOf(targets[index+1]).Elem().Interface())
		}
	})
}

func TestBatchIsOneTransaction(t *testing.T) {
	inAllModes(t, func(t *testing.T, connection *pgx.Conn) {
		prefix := service + "/" + t.Name() + "/"
		insert := func(names ...string) error {
			batch := &pgx.Batch{}
			for _, name := range names {
				batch.Queue("INSERT INTO kv (key, value, flags) VALUES ($1, $2, $3)", prefix+name, "v", 7)
			}
			return connection.SendBatch(ctx, batch).Close()
		}
		must(t, insert("a", "b"))
		var failure *pgconn.PgError
		expect(t, true, errors.As(insert("c", "a"), &failure))
		expect(t, "23505", failure.Code)
		must(t, pgx.BeginFunc(ctx, connection, func(transaction pgx.Tx) error {
			tag, err := transaction.Exec(ctx, "DELETE FROM kv WHERE key LIKE $1 AND flags = $2", prefix+"%", 7)
			must(t, err)
			expect(t, int64(2), tag.RowsAffected())
			return nil
		}))
	})
}

func TestNotificationArrives(t *testing.T) {
	listener, key := connect(t, ""), service+"/pgx-listen"
	_, err := listener.Exec(ctx, "LISTEN "+pgx.Identifier{"kv:" + key}.Sanitize())
	must(t, err)
	_, err = connect(t, "").Exec(ctx, "INSERT INTO kv (key, value) VALUES ($1, '')", key)
	must(t, err)
	notification, err := listener.WaitForNotification(ctx)
	must(t, err)
	expect(t, "kv:"+key, notification.Channel)
	expect(t, true, strings.Contains(notification.Payload, key))
}

func TestQueriesOfGrafanaSucceed(t *testing.T) {
	file, err := os.ReadFile("../../recorded/grafana.sql")
	must(t, err)
	for _, statement := range strings.Split(strings.TrimSpace(string(file)), ";\n") {
		name, _, _ := strings.Cut(strings.TrimLeft(statement, "\n- "), "\n")
		t.Run(name, func(t *testing.T) {
			connection := connect(t, "")
			_, err := connection.PgConn().Exec(ctx, statement).ReadAll()
			must(t, err)
			rows, _ := connection.Query(ctx, statement)
			_, err = pgx.CollectRows(rows, pgx.RowToMap)
			must(t, err)
		})
	}
}
