import java.io.*;
import java.net.*;
import java.nio.file.*;
import java.security.KeyStore;
import java.security.cert.X509Certificate;
import java.util.List;
import javax.net.ssl.*;

public class Web {
  static SSLSocket secure(Socket socket, String domain, boolean client) throws Exception {
    var password = Files.readString(Path.of("/etc/web/password")).strip().toCharArray();
    var keys = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
    keys.init(KeyStore.getInstance(new File("/run/web/svid.p12"), password), password);
    var trust = TrustManagerFactory.getInstance("PKIX");
    trust.init(KeyStore.getInstance(new File("/run/web/" + domain + ".jks"), "changeit".toCharArray()));
    var context = SSLContext.getInstance("TLS");
    context.init(keys.getKeyManagers(), trust.getTrustManagers(), null);

    var tls = (SSLSocket) context.getSocketFactory().createSocket(socket, null, socket.getPort(), true);
    tls.setUseClientMode(client);
    tls.setNeedClientAuth(true);
    tls.startHandshake();
    var names = ((X509Certificate) tls.getSession().getPeerCertificates()[0]).getSubjectAlternativeNames();
    if (!names.contains(List.of(6, "spiffe://" + domain + "/ns/shop/sa/api"))) { // 6 is a URI
      throw new SSLPeerUnverifiedException(names + " is not allowed");
    }
    return tls;
  }

  static void serve(String domain, int port, int apiPort) {
    try (var listener = new ServerSocket(port, 0, InetAddress.getByName("127.0.0.1"))) {
      while (true) {
        var socket = listener.accept();
        new Thread(() -> {
          try (socket; var caller = secure(socket, domain, false);
              var plain = new Socket("127.0.0.1", apiPort); var api = secure(plain, domain, true)) {
            api.getInputStream().transferTo(caller.getOutputStream());
          } catch (Exception e) {
            System.err.println(e);
          }
        }).start();
      }
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  public static void main(String[] args) {
    new Thread(() -> serve("example.org", 8443, 9443)).start();
    new Thread(() -> serve("partner.example", 8444, 9444)).start();
  }
}
