package proxy

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"math/big"
	"net"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

func stampedBy(cluster revocation.Cluster) func(*x509.Certificate) {
	return func(c *x509.Certificate) {
		c.ExtraExtensions = []pkix.Extension{
			{Id: revocation.StampOID(), Value: revocation.Stamp{Cluster: cluster}.Encode()},
		}
	}
}

// fromEntry gives a certificate a serial number with a basis, and minted one without.
func fromEntry(c *x509.Certificate) { c.SerialNumber = new(big.Int).Lsh(big.NewInt(0x40), 19*8) }
func minted(c *x509.Certificate)    { c.SerialNumber = new(big.Int).Lsh(big.NewInt(0x40), 15*8) }

func TestOnlyExpiredPeersOfOwnRecordsAreClosed(t *testing.T) {
	const ours, downstream, partnersWeb = 7, 8, "spiffe://partner.example/web"
	w, partner := newWorld(t), newAuthority("partner.example")
	w.SetIdentity(w.ca.issue(db, stampedBy(ours)), bundles(w.ca, partner))
	w.setRules(allow(web), allow(partnersWeb))

	type ends struct{ client, program net.Conn }
	open := func(ca *authority, id string, edits ...func(*x509.Certificate)) ends {
		client, program := w.through(w.dialTLS(w.tlsWith(ca.issue(id, edits...))))
		return ends{client, program}
	}
	short := lasting(time.Hour)
	staying := map[string]ends{
		"valid":           open(w.ca, web, fromEntry, stampedBy(ours)),
		"minted":          open(w.ca, web, short, minted, stampedBy(ours)),
		"another cluster": open(w.ca, web, short, fromEntry, stampedBy(downstream)),
		"SPIRE":           open(w.ca, web, short, fromEntry),
		"partner":         open(partner, partnersWeb, short, fromEntry, stampedBy(ours)),
	}
	w.ahead.Store(int64(2 * time.Hour))
	if got := w.ExpiredPeers(); len(got) != 0 {
		t.Errorf("expired peers = %v, want none that the members could judge", got)
	}

	w.ahead.Store(0)
	expired := open(w.ca, web, short, fromEntry, stampedBy(ours))
	w.ahead.Store(int64(2 * time.Hour))
	if got := w.ExpiredPeers(); len(got) != 1 || got[web] < time.Hour {
		t.Errorf("expired peers = %v, want %s with its lifetime", got, web)
	}
	w.CloseExpired(partnersWeb)
	pass(t, expired.client, expired.program, "another ID was withdrawn")

	w.CloseExpired(web)
	wantBroken(t, expired.client, expired.program)
	w.awaitDenial(identity.TrafficCut, reasonPeerWithdrawn)
	for name, c := range staying {
		pass(t, c.client, c.program, name)
	}
}
