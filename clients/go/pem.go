package leasehold

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

var (
	pemBlock = regexp.MustCompile(`(?s)-----BEGIN ([A-Z0-9 ]+)-----.*?-----END [A-Z0-9 ]+-----`)

	errDamagedPEM = errors.New("has a PEM block that is truncated or damaged; copy the file again, with its line breaks")
)

// A pemFile is the checked contents of a file with certificates, private keys, or both.
type pemFile struct {
	certificates []*x509.Certificate
	keys         []*pem.Block
}

// parsePEM reads a whole file, or refuses it. It gives each block to the parser separately, because pem.Decode skips
// the blocks that it cannot read. An error continues a sentence that begins with the file's name.
func parsePEM(content string) (parsed pemFile, err error) {
	if strings.Contains(content, "\x00") {
		return parsed, errors.New("has a NUL byte, as in UTF-16, DER or PKCS#12; save it as PEM in UTF-8")
	}
	matches := pemBlock.FindAllStringSubmatch(content, -1)
	if len(matches) != strings.Count(content, "-----BEGIN ") || len(matches) != strings.Count(content, "-----END ") {
		return parsed, errDamagedPEM
	}
	// A word processor replaces the dashes of both lines.
	if strings.Count(content, "END CERTIFICATE") != strings.Count(content, "-----END CERTIFICATE") {
		return parsed, errDamagedPEM
	}
	for _, match := range matches {
		lines := splitTrimmed(strings.ReplaceAll(match[0], "\r", "\n"), "\n")
		if err := parsed.add(match[1], strings.Join(lines, "\n")); err != nil {
			return parsed, err
		}
	}
	return parsed, nil
}

func (p *pemFile) add(label, text string) error {
	if label == "ENCRYPTED PRIVATE KEY" || strings.Contains(text, "Proc-Type: 4,ENCRYPTED") {
		return errors.New("has an encrypted key; decrypt it with `openssl pkey -in OLD -out NEW`")
	}
	block, _ := pem.Decode([]byte(text))
	switch label {
	case "CERTIFICATE", "PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY", "EC PARAMETERS":
	default:
		return fmt.Errorf("has a PEM block with the label %s; allowed: CERTIFICATE, and a private key in PKCS#8, PKCS#1 "+
			"or SEC1; convert or remove that block", label)
	}
	switch {
	case block == nil:
		return errDamagedPEM
	case label == "CERTIFICATE":
		certificate, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return fmt.Errorf("has a PEM certificate (number %d) that is damaged, or that Go does not support (%w); "+
				"copy it again, or remove it", len(p.certificates)+1, err)
		}
		p.certificates = append(p.certificates, certificate)
	case label != "EC PARAMETERS":
		if !isPrivateKey(block.Bytes) {
			return errors.New("has a PEM key that is damaged or unsupported; allowed: RSA, P-256, P-384 and Ed25519")
		}
		p.keys = append(p.keys, block)
	}
	return nil
}

// isPrivateKey ignores the label, as crypto/tls does.
func isPrivateKey(der []byte) bool {
	_, pkcs8Err := x509.ParsePKCS8PrivateKey(der)
	_, pkcs1Err := x509.ParsePKCS1PrivateKey(der)
	_, sec1Err := x509.ParseECPrivateKey(der)
	return pkcs8Err == nil || pkcs1Err == nil || sec1Err == nil
}

// certificates returns the certificates in the file's content. There is at least one.
func (f file) certificates(content []byte) ([]*x509.Certificate, error) {
	parsed, err := parsePEM(string(content))
	if err != nil {
		return nil, fmt.Errorf("%s %w", f, err)
	}
	if len(parsed.certificates) == 0 {
		return nil, fmt.Errorf("%s has no certificate; allowed: a PEM file with a CERTIFICATE block", f)
	}
	return parsed.certificates, nil
}

// privateKey returns the only key in the file's content, as clean PEM.
func (f file) privateKey(content []byte) ([]byte, error) {
	parsed, err := parsePEM(string(content))
	if err != nil {
		return nil, fmt.Errorf("%s %w", f, err)
	}
	if len(parsed.keys) != 1 {
		return nil, fmt.Errorf("%s has %d keys; allowed: a PEM file with one private key", f, len(parsed.keys))
	}
	return pem.EncodeToMemory(parsed.keys[0]), nil
}

func encodeChain(chain []*x509.Certificate) (text []byte) {
	for _, certificate := range chain {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate.Raw})...)
	}
	return text
}
