package leasehold.client;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.Principal;
import java.security.PrivateKey;
import java.security.Signature;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManager;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedKeyManager;

/** Builds TLS settings from the contents of PEM files. */
final class Pem {
  private static final Pattern PKCS8 = Pattern.compile("-----BEGIN PRIVATE KEY-----([^-]+)-");
  private static final Pattern CERTIFICATE =
      Pattern.compile("-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----");

  private Pem() {}

  /** A null argument stands for a file that is not configured. */
  static SSLContext context(String ca, String certificate, String key) {
    try {
      var keys = certificate == null ? null : new KeyManager[] {identity(certificate, key)};
      SSLContext context = SSLContext.getInstance("TLS");
      // Without a CA, the context is not used. Null would load the system's CAs, which is slow.
      context.init(keys, ca == null ? new TrustManager[0] : trust(ca), null);
      return context;
    } catch (GeneralSecurityException | IOException e) {
      throw new IllegalArgumentException("cannot use the TLS files: " + e, e);
    }
  }

  private static TrustManager[] trust(String ca) throws GeneralSecurityException, IOException {
    KeyStore roots = KeyStore.getInstance(KeyStore.getDefaultType());
    roots.load(null, null);
    for (X509Certificate root : certificates("LEASEHOLD_CA", ca)) {
      roots.setCertificateEntry("ca" + roots.size(), root);
    }
    var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    factory.init(roots);
    return factory.getTrustManagers();
  }

  private static X509Certificate[] certificates(String setting, String pem) {
    var blocks = CERTIFICATE.matcher(pem).results().map(block -> block.group()).toList();
    var input = String.join("\n", blocks).getBytes(StandardCharsets.US_ASCII);
    if (blocks.isEmpty()) {
      throw Checks.invalid(setting, "a file without a certificate", "a PEM file");
    }
    try {
      return CertificateFactory.getInstance("X.509")
          .generateCertificates(new ByteArrayInputStream(input))
          .toArray(new X509Certificate[0]);
    } catch (CertificateException e) {
      throw Checks.invalid(setting, "a damaged certificate (" + e.getMessage() + ")", "a PEM file");
    }
  }

  private static Identity identity(String certificate, String pem) throws GeneralSecurityException {
    X509Certificate[] chain = certificates("LEASEHOLD_CERT", certificate);
    var block = PKCS8.matcher(pem);
    if (!block.find()) {
      throw Checks.invalid(
          "LEASEHOLD_KEY",
          "a file without \"BEGIN PRIVATE KEY\"",
          "an unencrypted PKCS#8 key; convert it with `openssl pkcs8 -topk8 -nocrypt`, or set"
              + " `privateKey.encoding: PKCS8` in cert-manager");
    }
    String algorithm = chain[0].getPublicKey().getAlgorithm();
    Signature proof =
        Signature.getInstance(
            switch (algorithm) {
              case "EC" -> "SHA256withECDSA";
              case "RSA" -> "SHA256withRSA";
              default -> algorithm;
            });
    var mismatch = Checks.invalid("LEASEHOLD_KEY", "another key", "the key of LEASEHOLD_CERT");
    try {
      var encoded = new PKCS8EncodedKeySpec(Base64.getMimeDecoder().decode(block.group(1)));
      PrivateKey key = KeyFactory.getInstance(algorithm).generatePrivate(encoded);
      proof.initSign(key);
      proof.update((byte) 0);
      byte[] signature = proof.sign();
      proof.initVerify(chain[0].getPublicKey());
      proof.update((byte) 0);
      if (proof.verify(signature)) {
        return new Identity(chain, key);
      }
    } catch (GeneralSecurityException e) {
      mismatch.initCause(e);
    }
    throw mismatch;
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
