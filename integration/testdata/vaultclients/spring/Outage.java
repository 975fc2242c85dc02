import com.zaxxer.hikari.HikariDataSource;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.DriverManager;
import java.util.Arrays;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.jdbc.DataSourceAutoConfiguration;

/**
 * An unmodified Spring Cloud Vault application. Once the file in its first argument exists, it connects with the login
 * that its pool has. The other arguments are Spring's.
 */
public class Outage {
    public static void main(String[] args) throws Exception {
        var context = new SpringApplication(DataSourceAutoConfiguration.class)
                .run(Arrays.copyOfRange(args, 1, args.length));
        var pool = context.getBean(HikariDataSource.class);
        System.out.println("started");

        while (!Files.exists(Path.of(args[0]))) {
            Thread.sleep(250);
        }
        try (var connection = DriverManager.getConnection(pool.getJdbcUrl(), pool.getUsername(), pool.getPassword())) {
            System.out.println("result: connected");
        } catch (Exception e) {
            System.out.println("result: " + e);
        }
        System.exit(0);
    }
}
