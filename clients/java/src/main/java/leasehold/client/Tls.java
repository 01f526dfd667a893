package leasehold.client;

import java.io.IOException;
import java.net.Socket;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.Principal;
import java.security.PrivateKey;
import java.security.cert.CertificateException;
import java.security.cert.X509Certificate;
import java.util.Collection;
import java.util.List;
import javax.net.ssl.KeyManager;
import javax.net.ssl.SNIHostName;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedKeyManager;

/** Sets up the JDK's TLS client. */
final class Tls {
  /** The tag of a dNSName in RFC 5280. */
  private static final Integer DNS_NAME = 2;

  private Tls() {}

  /** The certificate and its key may be null. */
  static SSLContext context(Pem ca, Pem certificate, Pem key) {
    try {
      var keys = certificate == null ? null : new KeyManager[] {identity(certificate, key)};
      SSLContext context = SSLContext.getInstance("TLS");
      context.init(keys, trust(ca), null);
      return context;
    } catch (GeneralSecurityException | IOException e) {
      throw new IllegalArgumentException("cannot use the TLS files: " + e, e);
    }
  }

  /** Returns a socket whose peer has a trusted certificate for the address. */
  static Socket shakeHands(SSLContext tls, Socket plain, Address address) throws IOException {
    String host = address.host().replaceAll("^\\[|]$|\\.$", "");
    var socket = (SSLSocket) tls.getSocketFactory().createSocket(plain, host, address.port(), true);
    SSLParameters parameters = socket.getSSLParameters();
    parameters.setApplicationProtocols(new String[] {"http/1.1"});
    // The JDK neither sends nor matches a name with an underscore. It still verifies the chain.
    boolean hasUnderscore = host.contains("_");
    if (!hasUnderscore) {
      parameters.setEndpointIdentificationAlgorithm("HTTPS");
      if (address.isName()) {
        parameters.setServerNames(List.of(new SNIHostName(host)));
      }
    }
    socket.setSSLParameters(parameters);
    socket.startHandshake();
    if (hasUnderscore) {
      try {
        checkName((X509Certificate) socket.getSession().getPeerCertificates()[0], host);
      } catch (CertificateException e) {
        throw new SSLException(e.getMessage(), e);
      }
    }
    return socket;
  }

  private static void checkName(X509Certificate certificate, String host)
      throws CertificateException {
    Collection<List<?>> names = certificate.getSubjectAlternativeNames();
    String wildcard = host.replaceFirst("^[^.]+\\.", "*.");
    if (names == null
        || names.stream()
            .filter(name -> DNS_NAME.equals(name.get(0)))
            .map(name -> (String) name.get(1))
            .noneMatch(name -> name.equalsIgnoreCase(host) || name.equalsIgnoreCase(wildcard))) {
      throw new CertificateException("the certificate has no DNS name that matches " + host);
    }
  }

  private static TrustManager[] trust(Pem ca) throws GeneralSecurityException, IOException {
    KeyStore roots = KeyStore.getInstance(KeyStore.getDefaultType());
    roots.load(null, null);
    for (X509Certificate root : ca.certificates()) {
      roots.setCertificateEntry("ca" + roots.size(), root);
    }
    var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    factory.init(roots);
    return factory.getTrustManagers();
  }

  private static Identity identity(Pem certificate, Pem key) {
    X509Certificate[] chain = certificate.certificates();
    return new Identity(chain, key.privateKey(chain[0].getPublicKey()));
  }

  /**
   * Always presents its certificate. The JDK's key managers withhold the certificate of a CA that
   * the server does not know, so the client would be anonymous without an error.
   */
  private static final class Identity extends X509ExtendedKeyManager {
    private final X509Certificate[] chain;
    private final PrivateKey key;

    Identity(X509Certificate[] chain, PrivateKey key) {
      this.chain = chain;
      this.key = key;
    }

    @Override
    public String chooseClientAlias(String[] types, Principal[] issuers, Socket socket) {
      return "client";
    }

    @Override
    public X509Certificate[] getCertificateChain(String alias) {
      return chain.clone();
    }

    @Override
    public PrivateKey getPrivateKey(String alias) {
      return key;
    }

    @Override
    public String chooseServerAlias(String type, Principal[] issuers, Socket socket) {
      return null;
    }

    @Override
    public String[] getClientAliases(String type, Principal[] issuers) {
      return null;
    }

    @Override
    public String[] getServerAliases(String type, Principal[] issuers) {
      return null;
    }
  }
}
