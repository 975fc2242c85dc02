import java.io.FileInputStream;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.Collection;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;

/** Verifies X.509-SVIDs as Java's TLS does, as a server's and as a client's: Verify.java FOLDER BUNDLE [FOLDER BUNDLE]... It prints a line for each. */
public class Verify {
  public static void main(String[] args) throws Exception {
    for (int i = 0; i < args.length; i += 2) {
      try {
        verify(args[i], args[i + 1]);
        System.out.println("ok");
      } catch (CertificateException | RuntimeException e) {
        System.out.println(e.toString().replace('\n', ' '));
      }
    }
  }

  private static void verify(String folder, String bundle) throws Exception {
    KeyStore roots = KeyStore.getInstance(KeyStore.getDefaultType());
    roots.load(null, null);
    for (Certificate c : read(bundle)) {
      roots.setCertificateEntry("root" + roots.size(), c);
    }
    TrustManagerFactory factory = TrustManagerFactory.getInstance("PKIX");
    factory.init(roots);
    X509TrustManager trust = (X509TrustManager) factory.getTrustManagers()[0];
    X509Certificate[] chain = read(folder + "/svid.pem").toArray(new X509Certificate[0]);
    trust.checkServerTrusted(chain, "ECDHE_ECDSA");
    trust.checkClientTrusted(chain, "EC");
  }

  private static Collection<? extends Certificate> read(String path) throws Exception {
    try (FileInputStream in = new FileInputStream(path)) {
      return CertificateFactory.getInstance("X.509").generateCertificates(in);
    }
  }
}
