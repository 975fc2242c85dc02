import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.util.*;
import org.springframework.security.oauth2.jose.jws.SignatureAlgorithm;
import org.springframework.security.oauth2.jwt.*;

public class Web {
  public static void main(String[] args) throws Exception {
    var decoder = NimbusJwtDecoder.withJwkSetUri("https://id.example.org/keys")
        .jwsAlgorithm(SignatureAlgorithm.ES256).build();
    decoder.setJwtValidator(JwtValidators.createDefaultWithValidators(
        new JwtIssuerValidator("https://id.example.org"),
        new JwtAudienceValidator("web"),
        new JwtClaimValidator<String>("sub", "spiffe://example.org/ns/shop/sa/api"::equals)));

    var server = HttpServer.create(new InetSocketAddress("127.0.0.1", 8080), 0);
    server.createContext("/", exchange -> {
      var header = Objects.toString(exchange.getRequestHeaders().getFirst("Authorization"), "");
      int status = 200;
      String text;
      try {
        text = decoder.decode(header.replaceFirst("^Bearer ", "")).getSubject();
      } catch (JwtException e) {
        status = 401;
        text = e.getMessage();
      }
      exchange.sendResponseHeaders(status, 0);
      exchange.getResponseBody().write(text.getBytes());
      exchange.close();
    });
    server.start();
  }
}
