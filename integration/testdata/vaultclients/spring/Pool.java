import com.zaxxer.hikari.HikariDataSource;
import com.zaxxer.hikari.util.Credentials;
import java.util.HashSet;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.jdbc.DataSourceAutoConfiguration;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.vault.core.lease.SecretLeaseContainer;
import org.springframework.vault.core.lease.event.SecretLeaseCreatedEvent;

/** Queries through a pool whose login comes from Spring Cloud Vault. Arguments: a JDBC URL, the seconds, the mode. */
public class Pool {
    /** The listener of docs/reference/database-logins.md. */
    static void listen(SecretLeaseContainer leases, HikariDataSource pool) {
        leases.addLeaseListener(event -> {
            if (event instanceof SecretLeaseCreatedEvent e && e.getSource().getPath().equals("database/creds/shop")) {
                var login = e.getSecrets();
                pool.setCredentials(Credentials.of((String) login.get("username"), (String) login.get("password")));
                pool.getHikariPoolMXBean().softEvictConnections();
            }
        });
    }

    public static void main(String[] args) throws InterruptedException {
        String vault = "--spring.cloud.vault.";
        var users = new HashSet<String>();
        try (var context = new SpringApplication(DataSourceAutoConfiguration.class).run(
                "--spring.main.banner-mode=off", "--logging.level.root=warn", "--spring.config.import=vault://",
                "--spring.datasource.url=" + args[0], "--spring.datasource.hikari.maximum-pool-size=2",
                "--spring.datasource.hikari.max-lifetime=30000",
                vault + "uri=" + System.getenv("VAULT_ADDR"), vault + "fail-fast=true",
                vault + "ssl.trust-store=file:" + System.getenv("VAULT_CACERT"), vault + "ssl.trust-store-type=PEM",
                vault + "authentication=KUBERNETES", vault + "kubernetes.role=any",
                vault + "kubernetes.service-account-token-file=" + System.getenv("POD_TOKEN_FILE"),
                vault + "kv.enabled=false", vault + "database.enabled=true", vault + "database.role=shop")) {
            var pool = context.getBean(HikariDataSource.class);
            if (args[2].equals("listening")) {
                listen(context.getBean(SecretLeaseContainer.class), pool);
            }
            long end = System.nanoTime() + Long.parseLong(args[1]) * 1_000_000_000;
            while (System.nanoTime() < end) {
                users.add(new JdbcTemplate(pool).queryForObject("SELECT session_user", String.class));
                Thread.sleep(250);
            }
        }
        System.out.println(users.size() == 1 ? "one login" : "several logins");
        System.exit(0);
    }
}
