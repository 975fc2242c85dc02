package rollout

import (
	"crypto/x509"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// ChainLimits describes who is affected because the successor of a has a fourth earlier root. That root's pin stops
// working. Until that root expires, it also makes an ACME certificate's chain too long for Java.
func (l *List) ChainLimits(a *identity.Authority, now time.Time) []Status {
	pin, ends := EndingPin(a)
	if !ends {
		return nil
	}
	hasACME := slices.ContainsFunc(l.Outside(a.Kind), func(h Holder) bool { return h.Kind == ACME })
	expired := func(der []byte) bool {
		c, err := x509.ParseCertificate(der)
		return err == nil && !now.Before(c.NotAfter)
	}
	if !hasACME || slices.ContainsFunc(a.Vouched, expired) {
		return []Status{pin}
	}
	return []Status{pin, {
		Holder: Holder{Kind: Java, Name: "22 or later"}, State: CannotKnow,
		Why: "an ACME certificate from the new root can have a chain of nine certificates, but these servers accept " +
			"only eight from a client",
		Todo: "if clients present ACME certificates to such a server, start the server with " +
			"-Djdk.tls.server.maxInboundCertificateChainLength=10",
	}}
}
