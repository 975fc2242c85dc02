package federation

import "crypto/tls"

// Intermediate is a TLS configuration as Mozilla's "intermediate" one: TLS 1.2 with forward secrecy and authenticated
// encryption, and 1.3 (SPIFFE Federation, section 5). Of its suites, those with DHE are missing: Go has none. The key
// exchanges are Go's defaults, because an explicit list would override GODEBUG=tlsmlkem=0.
func Intermediate() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS12,
		CipherSuites: []uint16{ // of TLS 1.2; those of 1.3 are the three of the standard
			tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
			tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, tls.TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
			tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, tls.TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
		},
	}
}
