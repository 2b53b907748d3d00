import java.math.BigDecimal;
import java.sql.*;
import java.time.*;
import java.util.*;
import org.postgresql.PGConnection;
import org.postgresql.util.PGInterval;

/** Checks of the SQL port with JDBC. compiled_drivers.py provides the agent, its data and the environment. */
public class Checks {
    static final String SERVICE = System.getenv("SERVICE");
    static final String PREFIX = SERVICE + "/jdbc/";
    /** From the fifth execution on, the driver names the statement and uses binary formats. */
    static final int EXECUTIONS = 8;

    interface Check {
        void run(Connection connection) throws Exception;
    }

    public static void main(String[] arguments) throws Exception {
        String url = "jdbc:postgresql://%s:%s/discovery?sslmode=verify-ca&sslrootcert=%s"
                .formatted(System.getenv("PGHOST"), System.getenv("PGPORT"), System.getenv("PGSSLROOTCERT"));
        List<Check> checks = List.of(Checks::readCatalog, Checks::echoParameters, Checks::fetchInParts, Checks::listTables,
                Checks::listColumns, Checks::describeResult, Checks::writeBatch, Checks::configure, Checks::cancel, Checks::listen);
        int failures = 0;
        for (Check check : checks) {
            try (Connection connection = DriverManager.getConnection(url, "test", System.getenv("PGPASSWORD"))) {
                check.run(connection);
            } catch (SQLException | AssertionError error) {
                error.printStackTrace();
                failures++;
            }
        }
        System.exit(failures);
    }

    static void expect(Object expected, Object actual) {
        if (!Objects.deepEquals(expected, actual)) {
            throw new AssertionError("expected " + expected + ", found " + actual);
        }
    }

    static void expectFailure(String state, Connection connection, Check check) throws Exception {
        try {
            check.run(connection);
        } catch (SQLException error) {
            expect(state, error.getSQLState());
            return;
        }
        throw new AssertionError("expected the error " + state);
    }

    static List<String> readColumn(ResultSet rows, String name) throws SQLException {
        List<String> values = new ArrayList<>();
        while (rows.next()) {
            values.add(rows.getString(name));
        }
        return values;
    }

    static void readCatalog(Connection connection) throws SQLException {
        PreparedStatement statement = connection.prepareStatement("SELECT port, tags, meta, status_since FROM instances"
                + " WHERE service = ? AND port > ? AND status_since > ? AND status = ANY(?) ORDER BY port LIMIT ?");
        for (int execution = 0; execution < EXECUTIONS; execution++) {
            statement.setString(1, SERVICE);
            statement.setInt(2, 8001);
            statement.setTimestamp(3, Timestamp.from(Instant.now().minusSeconds(3600)));
            statement.setArray(4, connection.createArrayOf("varchar", new String[] {"passing"}));
            statement.setLong(5, 1);
            ResultSet rows = statement.executeQuery();
            expect(true, rows.next());
            expect(8002, rows.getInt("port"));
            expect(new String[] {"a", "b c"}, rows.getArray("tags").getArray());
            expect(true, rows.getString("meta").contains("zone"));
            expect(0L, Duration.between(rows.getTimestamp("status_since").toInstant(), Instant.now()).toHours());
            expect(false, rows.next());
        }
    }

    static void echoParameters(Connection connection) throws SQLException {
        Object[] values = {true, 7, 1L << 40, 1.5f, 0.1, new BigDecimal("-12.50"), "\u00e9'\\", new byte[] {0, -1},
            java.sql.Date.valueOf("2024-02-29"), Timestamp.valueOf("2024-01-02 03:04:05.123456"),
            Timestamp.valueOf("2024-01-02 03:04:05"), new PGInterval(1, 2, 3, 4, 5, 6.5), null};
        PreparedStatement statement = connection.prepareStatement(
                "SELECT ?, ?, ?, ?, ?, ?::numeric(10, 2), ?, ?, ?::date, ?::timestamptz, ?::timestamp, ?::interval, ?::int");
        for (int execution = 0; execution < EXECUTIONS; execution++) {
            for (int index = 0; index < values.length; index++) {
                statement.setObject(index + 1, values[index]);
            }
            ResultSet rows = statement.executeQuery();
            rows.next();
            for (int index = 0; index < values.length; index++) {
                expect(values[index], rows.getObject(index + 1));
            }
        }
    }

    static void fetchInParts(Connection connection) throws SQLException {
        connection.setAutoCommit(false);
        PreparedStatement statement = connection.prepareStatement("SELECT n FROM generate_series(1, 1000) AS n");
        statement.setFetchSize(100);
        for (int execution = 0; execution < EXECUTIONS; execution++) {
            expect(1000, new HashSet<>(readColumn(statement.executeQuery(), "n")).size());
        }
        connection.commit();
    }

    static void listTables(Connection connection) throws SQLException {
        DatabaseMetaData metadata = connection.getMetaData();
        expect(15, metadata.getDatabaseMajorVersion());
        List<String> tables = readColumn(metadata.getTables(null, "public", "%", new String[] {"TABLE"}), "TABLE_NAME");
        expect(true, tables.containsAll(List.of("nodes", "instances", "kv", "check_history")));
        expect(true, readColumn(metadata.getTables(null, null, null, null), "TABLE_NAME").containsAll(tables));
        expect(true, readColumn(metadata.getSchemas(), "TABLE_SCHEM").contains("public"));
        expect(List.of("discovery"), readColumn(metadata.getCatalogs(), "TABLE_CAT"));
    }

    static void listColumns(Connection connection) throws SQLException {
        Map<String, Integer> types = new HashMap<>();
        ResultSet rows = connection.getMetaData().getColumns(null, "public", "instances", "%");
        while (rows.next()) {
            types.put(rows.getString("COLUMN_NAME"), rows.getInt("DATA_TYPE"));
        }
        expect(Types.VARCHAR, types.get("service"));
        expect(Types.ARRAY, types.get("tags"));
        expect(Types.TIMESTAMP, types.get("status_since"));
    }

    static void describeResult(Connection connection) throws SQLException {
        PreparedStatement statement = connection.prepareStatement("SELECT tags, meta FROM instances WHERE service = ?");
        expect("text", statement.getParameterMetaData().getParameterTypeName(1));
        expect("_text", statement.getMetaData().getColumnTypeName(1));
        expect("meta", statement.getMetaData().getColumnName(2));
    }

    static void writeBatch(Connection connection) throws Exception {
        PreparedStatement insert = connection.prepareStatement("INSERT INTO kv (key, value, flags) VALUES (?, ?, ?)");
        Check write = unused -> {
            for (int number = 0; number < EXECUTIONS; number++) {
                insert.setString(1, PREFIX + number);
                insert.setString(2, "old");
                insert.setLong(3, number);
                insert.addBatch();
            }
            expect(EXECUTIONS, Arrays.stream(insert.executeBatch()).sum());
        };
        write.run(connection);
        expectFailure("23505", connection, write);
        connection.setAutoCommit(false);
        Statement statement = connection.createStatement();
        expect(EXECUTIONS, statement.executeUpdate("UPDATE kv SET value = 'new' WHERE key LIKE '" + PREFIX + "_'"));
        connection.rollback();
        expect(List.of("old"), readColumn(statement.executeQuery("SELECT value FROM kv WHERE key = '" + PREFIX + "0'"), "value"));
        statement.executeUpdate("INSERT INTO kv (key, value) VALUES ('forbidden', '')");
        expectFailure("42501", connection, Connection::commit);
    }

    /** Make the calls with which pools prepare a connection. */
    static void configure(Connection connection) throws Exception {
        expect(true, connection.isValid(0));
        connection.setTransactionIsolation(connection.getTransactionIsolation());
        expect("public", connection.getSchema());
        expect("discovery", connection.getCatalog());
        connection.setReadOnly(true);
        connection.setAutoCommit(false);
        expectFailure("25006", connection, unused -> connection.createStatement().execute("DELETE FROM kv WHERE key = 'a'"));
    }

    static void cancel(Connection connection) throws Exception {
        Statement statement = connection.createStatement();
        statement.setQueryTimeout(1);
        String endless = "SELECT max(a + b) FROM generate_series(1, 1000000) AS a, generate_series(1, 1000000) AS b";
        expectFailure("57014", connection, unused -> statement.execute(endless));
        expect(true, connection.isValid(0));
    }

    static void listen(Connection connection) throws SQLException {
        String key = PREFIX + "listen";
        connection.createStatement().execute("LISTEN \"kv:" + key + "\"");
        connection.createStatement().execute("INSERT INTO kv (key, value) VALUES ('" + key + "', '')");
        expect("kv:" + key, connection.unwrap(PGConnection.class).getNotifications(0)[0].getName());
    }
}
