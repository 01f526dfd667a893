package leasehold.client;

import java.io.ByteArrayOutputStream;
import java.security.GeneralSecurityException;
import java.security.InvalidKeyException;
import java.security.KeyFactory;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.Signature;
import java.security.interfaces.ECPublicKey;
import java.security.interfaces.EdECPublicKey;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Arrays;
import java.util.List;

/** Decodes the private key of a certificate. */
final class PrivateKeys {
  private static final int OCTET_STRING = 0x04;
  private static final int SEQUENCE = 0x30;
  private static final byte[] VERSION_0 = {0x02, 1, 0};

  private PrivateKeys() {}

  /** Returns whether the servers can verify a signature of this key. */
  static boolean isSupported(PublicKey key) {
    if (key instanceof ECPublicKey ec) {
      return List.of(256, 384).contains(ec.getParams().getCurve().getField().getFieldSize());
    }
    return key instanceof EdECPublicKey ed
        ? ed.getParams().getName().equals("Ed25519")
        : key.getAlgorithm().equals("RSA");
  }

  /** Throws unless the public key verifies a signature of the result. */
  static PrivateKey decode(byte[] pkcs8, PublicKey publicKey) throws GeneralSecurityException {
    String algorithm = publicKey.getAlgorithm();
    var key = KeyFactory.getInstance(algorithm).generatePrivate(new PKCS8EncodedKeySpec(pkcs8));
    Signature proof =
        Signature.getInstance(
            switch (algorithm) {
              case "EC" -> "SHA256withECDSA";
              case "RSA" -> "SHA256withRSA";
              default -> algorithm;
            });
    proof.initSign(key);
    proof.update((byte) 0);
    byte[] signature = proof.sign();
    proof.initVerify(publicKey);
    proof.update((byte) 0);
    if (!proof.verify(signature)) {
      throw new InvalidKeyException("the public key does not verify its signature");
    }
    return key;
  }

  /**
   * Wraps a PKCS#1 or SEC1 key, because the JDK reads only PKCS#8. That format adds a version and
   * an AlgorithmIdentifier, which is also the first field of the public key.
   */
  static byte[] toPkcs8(byte[] key, PublicKey publicKey) {
    byte[] info = publicKey.getEncoded();
    int start = 2 + (info[1] < 0 ? info[1] & 0x7f : 0);
    byte[] algorithm = Arrays.copyOfRange(info, start, start + 2 + info[start + 1]);
    return der(SEQUENCE, VERSION_0, algorithm, der(OCTET_STRING, key));
  }

  /** Encodes an element of less than 64 KiB. */
  private static byte[] der(int tag, byte[]... contents) {
    int length = Arrays.stream(contents).mapToInt(part -> part.length).sum();
    var element = new ByteArrayOutputStream();
    element.write(tag);
    if (length > 0xff) {
      element.write(0x82);
      element.write(length >> 8);
    } else if (length > 0x7f) {
      element.write(0x81);
    }
    element.write(length);
    Arrays.stream(contents).forEach(element::writeBytes);
    return element.toByteArray();
  }
}
