import io.spiffe.provider.*;
import io.spiffe.spiffeid.SpiffeId;
import io.spiffe.workloadapi.DefaultX509Source;
import jakarta.servlet.http.*;
import java.io.IOException;
import java.net.URI;
import java.util.Set;
import javax.net.ssl.*;
import org.apache.catalina.startup.Tomcat;
import org.apache.tomcat.util.net.*;

public class Web {
  public static void main(String[] args) throws Exception {
    var peers = Set.of(
        SpiffeId.parse("spiffe://partner.example/ns/shop/sa/api"),
        SpiffeId.parse("spiffe://example.org/ns/shop/sa/api"));
    var source = DefaultX509Source.newSource();
    var keys = new SpiffeKeyManager(source);
    var trust = new SpiffeTrustManager(source, () -> peers);
    var tls = javax.net.ssl.SSLContext.getInstance("TLS");
    tls.init(new KeyManager[] {keys}, new TrustManager[] {trust}, null);

    // Java cannot turn resumption off, and a timeout of 0 means none.
    tls.getClientSessionContext().setSessionTimeout(1);
    tls.getServerSessionContext().setSessionTimeout(1);

    var host = new SSLHostConfig();
    host.setSessionTimeout(1);
    host.setCertificateVerification("required");
    var certificate = new SSLHostConfigCertificate(host, SSLHostConfigCertificate.Type.UNDEFINED);
    certificate.setSslContext(SSLUtil.createSSLContext(tls, keys, trust));
    host.addCertificate(certificate);

    var tomcat = new Tomcat();
    tomcat.setBaseDir("/srv/web");
    tomcat.setPort(8443);
    var connector = tomcat.getConnector();
    connector.setProperty("address", "127.0.0.1");
    connector.setProperty("SSLEnabled", "true");
    connector.setScheme("https");
    connector.setSecure(true);
    connector.addSslHostConfig(host);
    Tomcat.addServlet(tomcat.addContext("", null), "web", new HttpServlet() {
      @Override protected void doGet(HttpServletRequest request, HttpServletResponse response) throws IOException {
        var api = (HttpsURLConnection) URI.create("https://127.0.0.1:9443/").toURL().openConnection();
        api.setSSLSocketFactory(tls.getSocketFactory());
        api.setHostnameVerifier((name, session) -> true); // the trust manager has checked the SPIFFE ID instead
        try (var answer = api.getInputStream()) {
          answer.transferTo(response.getOutputStream());
        }
      }
    }).addMapping("/");
    tomcat.start();
    tomcat.getServer().await();
  }
}
