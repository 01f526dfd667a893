package leasehold.client;

import static java.util.stream.Collectors.joining;

import java.io.ByteArrayInputStream;
import java.security.GeneralSecurityException;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A PEM file. It is read whole or refused, because a missing CA would fail only much later. */
final class Pem {
  private static final String BEGIN = "-----BEGIN ";
  private static final Pattern BLOCK =
      Pattern.compile(BEGIN + "([A-Z0-9 .#]{1,40})-----\n(.*?)-----END \\1-----", Pattern.DOTALL);

  private record Key(byte[] der, boolean isPkcs8) {}

  private final String name;
  private final List<X509Certificate> certificates = new ArrayList<>();
  private final List<Key> keys = new ArrayList<>();

  /** {@code name} stands for the file in errors. They never show its contents. */
  Pem(String name, String text) {
    this.name = name;
    if (text.contains("\0")) {
      throw Checks.invalid(
          name,
          "binary or UTF-16",
          "PEM in UTF-8; save it as UTF-8, or convert DER and PKCS#12 with openssl");
    }
    String[] parts = text.split(BEGIN, -1);
    // A word processor replaces the dashes of both lines.
    boolean lacksDashes = text.replace("-----END ", "").contains("END CERTIFICATE");
    if (lacksDashes || parts.length != text.split("-----END ", -1).length) {
      throw damaged();
    }
    for (int i = 1; i < parts.length; i++) {
      add(BEGIN + parts[i].lines().map(Checks::trim).collect(joining("\n")));
    }
  }

  /** Returns at least one certificate. */
  X509Certificate[] certificates() {
    if (certificates.isEmpty()) {
      throw Checks.invalid(name, "a file without a certificate", "PEM with BEGIN CERTIFICATE");
    }
    return certificates.toArray(new X509Certificate[0]);
  }

  /** Returns the only key, which must belong to the public key. */
  PrivateKey privateKey(PublicKey publicKey) {
    if (keys.size() != 1) {
      throw Checks.invalid(name, "a file with " + keys.size() + " keys", "one private key in PEM");
    }
    if (!PrivateKeys.isSupported(publicKey)) {
      throw Checks.invalid(
          name, "for a certificate with an unsupported key", "RSA, P-256, P-384 and Ed25519");
    }
    Key key = keys.get(0);
    try {
      return PrivateKeys.decode(
          key.isPkcs8 ? key.der : PrivateKeys.toPkcs8(key.der, publicKey), publicKey);
    } catch (GeneralSecurityException e) {
      var error =
          Checks.invalid(
              name,
              "a key that does not match the certificate, or is damaged",
              "the PEM key of the first certificate in LEASEHOLD_CERT");
      error.initCause(e);
      throw error;
    }
  }

  /** Adds the block at the start of the text. */
  private void add(String text) {
    Matcher block = BLOCK.matcher(text);
    if (!block.lookingAt()) {
      throw damaged();
    }
    String label = block.group(1);
    String body = block.group(2);
    if (label.equals("ENCRYPTED PRIVATE KEY") || body.contains("Proc-Type: 4,ENCRYPTED")) {
      throw Checks.invalid(
          name,
          "a file with an encrypted key (" + label + ")",
          "PEM without a password; decrypt it with `openssl pkey -in OLD -out NEW`");
    }
    switch (label) {
      case "CERTIFICATE" -> certificates.add(certificate(decode(body)));
      case "PRIVATE KEY" -> keys.add(new Key(decode(body), true));
      case "RSA PRIVATE KEY", "EC PRIVATE KEY" -> keys.add(new Key(decode(body), false));
      case "EC PARAMETERS" -> decode(body); // The certificate names the curve too.
      default ->
          throw Checks.invalid(
              name,
              "a file with a block of the kind " + label,
              "PEM certificates and private keys; remove the block, or convert it with openssl");
    }
  }

  private byte[] decode(String body) {
    try {
      return Base64.getDecoder().decode(body.replace("\n", ""));
    } catch (IllegalArgumentException e) {
      throw damaged();
    }
  }

  private X509Certificate certificate(byte[] der) {
    try {
      var factory = CertificateFactory.getInstance("X.509");
      var certificate = factory.generateCertificate(new ByteArrayInputStream(der));
      // The parser ignores what follows the first certificate.
      if (Arrays.equals(certificate.getEncoded(), der)) {
        return (X509Certificate) certificate;
      }
      throw damaged();
    } catch (GeneralSecurityException e) {
      var error = damaged();
      error.initCause(e);
      throw error;
    }
  }

  private IllegalArgumentException damaged() {
    return Checks.invalid(
        name,
        "truncated or damaged",
        "PEM whose blocks are complete, and have real line breaks; copy the file again");
  }
}
