import java.util.regex.Pattern;
import org.apache.flink.configuration.GlobalConfiguration;
import org.apache.flink.table.api.TableEnvironment;

/**
 * Runs the SQL statements on standard input, and prints their results. A semicolon at the end of a line ends a
 * statement. Flink's own SQL client needs the SQL gateway, which the conda package does not contain.
 */
class Sql {
    private static final Pattern COMMENT = Pattern.compile("(?m)^\\s*--.*$");
    private static final Pattern END = Pattern.compile("(?m);\\h*(--.*)?$");
    private static final Pattern SET = Pattern.compile("(?i)SET\\s+'([^']+)'\\s*=\\s*'([^']*)'");

    public static void main(String[] args) throws Exception {
        var tables = TableEnvironment.create(GlobalConfiguration.loadConfiguration());
        var script = COMMENT.matcher(new String(System.in.readAllBytes())).replaceAll("");
        for (var statement : END.split(script)) {
            var setting = SET.matcher(statement.strip());
            if (setting.matches()) {
                tables.getConfig().set(setting.group(1), setting.group(2));
            } else if (!statement.isBlank()) {
                var result = tables.executeSql(statement);
                // Printing the result of an INSERT would wait until its job ends.
                if (statement.strip().matches("(?is)INSERT\\b.*")) {
                    System.out.println("Submitted job " + result.getJobClient().orElseThrow().getJobID());
                } else {
                    result.print();
                }
            }
        }
    }
}
