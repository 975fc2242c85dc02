package proxy

import (
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// TLS 1.3 cannot show a renewed certificate, so a connection may outlast its peer's SVID. A peer behind a proxy loses
// its connections together with its identity, but one that speaks TLS itself would keep them for ever. So package feed
// asks the members about the peers whose SVIDs have expired.

// ExpiredPeers returns the SPIFFE IDs about which the members should be asked, each with the shortest lifetime among
// its expired SVIDs. It is for package feed.
func (p *Proxy) ExpiredPeers() map[string]time.Duration {
	lifetimes := map[string]time.Duration{}
	for _, c := range p.outlasting() {
		peer := c.peer.Load()
		id, lifetime := peer.id.String(), peer.until.Sub(peer.svid.Signed)
		if known, ok := lifetimes[id]; !ok || lifetime < known {
			lifetimes[id] = lifetime
		}
	}
	return lifetimes
}

// CloseExpired closes the connections that put an ID into ExpiredPeers, once a member has said that nothing grants the
// ID. A peer with a valid SVID stays, because it could connect again. It is for package feed.
func (p *Proxy) CloseExpired(id string) {
	for _, c := range p.outlasting() {
		if c.peer.Load().id.String() == id {
			c.cut(refusal(reasonPeerWithdrawn))
		}
	}
}

// outlasting returns the connections whose peer's SVID has expired, and rested on a record of the proxy's own cluster.
//
// The members cannot judge any other. A minted SVID never had a record. The records of a partner, of SPIRE and of
// another cluster of the trust domain are elsewhere, so their absence here says nothing.
func (p *Proxy) outlasting() (conns []*conn) {
	creds, now := p.state.Load().creds, p.cfg.Now()
	if creds == nil {
		return nil
	}
	own := revocation.OfCertificate(creds.svid.ID, creds.cert.Leaf)
	if own.Stamp.Cluster == 0 {
		return nil
	}

	for _, c := range p.openConns() {
		peer := c.peer.Load()
		if peer == nil || now.Before(peer.until) {
			continue
		}
		ofOwnCluster := peer.id.MemberOf(own.ID.TrustDomain()) && peer.svid.Stamp.Cluster == own.Stamp.Cluster
		if ofOwnCluster && peer.svid.Basis != (identity.Basis{}) {
			conns = append(conns, c)
		}
	}
	return conns
}
