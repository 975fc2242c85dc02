import org.springframework.boot.SpringApplication;
import org.springframework.web.client.HttpStatusCodeException;

/** Logs in with a pod's token by Spring Cloud Vault. Prints the password in shop/db and the status for bank/db. */
public class Read {
    static String password(String name) {
        String vault = "--spring.cloud.vault.";
        try (var context = new SpringApplication(Object.class).run(
                "--spring.main.banner-mode=off", "--logging.level.root=off",
                "--spring.config.import=vault://secret/" + name,
                vault + "uri=" + System.getenv("VAULT_ADDR"), vault + "fail-fast=true",
                vault + "ssl.trust-store=file:" + System.getenv("VAULT_CACERT"), vault + "ssl.trust-store-type=PEM",
                vault + "authentication=KUBERNETES", vault + "kubernetes.role=any",
                vault + "kubernetes.service-account-token-file=" + System.getenv("POD_TOKEN_FILE"))) {
            return context.getEnvironment().getProperty("password");
        }
    }

    public static void main(String[] args) {
        String password = password("shop/db");
        int status = 200;
        try {
            password("bank/db");
        } catch (RuntimeException e) {
            Throwable cause = e;
            while (!(cause instanceof HttpStatusCodeException)) {
                if ((cause = cause.getCause()) == null) {
                    throw e;
                }
            }
            status = ((HttpStatusCodeException) cause).getStatusCode().value();
        }
        System.out.println(password + " " + status);
        System.exit(0);
    }
}
