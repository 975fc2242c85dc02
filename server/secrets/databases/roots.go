package databases

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/store/featurelevel"
	"countersign.io/countersign/store/txn"
)

// In a database's CA file, a root that Countersign has created for this trust domain stands for the roots of the
// current bundle. The stored file never changes. Members replace those roots whenever they load the settings, so the
// rule holds for the records of earlier releases too, even if their root was revoked long ago.
//
// A running program gets the new certificates without a new login: see updateCA.

const finishUpgrade = "Once all members are upgraded, and you are sure that you will not roll back, run: " +
	"`countersign cluster finish-upgrade`"

// trust is what a database's CA file stands for.
type trust struct {
	ca      string // PEM, for members and programs
	follows bool
	// sequence is that of the bundle whose roots are in ca. It is 0 unless the database follows them, and the cluster's
	// level lets a lease record that.
	sequence uint64
}

// knownRoots has the roots of one bundle and of all earlier ones. SPIRE's and the partners' are not among them.
type knownRoots struct {
	bundle *identity.Bundle
	ours   map[string]bool // by DER; false for the root of an upstream CA that is not Countersign
}

// currentRoots reads the history only after the bundle has changed.
func (s *Service) currentRoots() (*knownRoots, error) {
	bundle := s.cfg.State.Bundle()
	if known := s.roots.Load(); known != nil && known.bundle == bundle {
		return known, nil
	}
	history, err := s.cfg.State.RootHistory()
	if err != nil {
		return nil, fmt.Errorf("%w: reading the trust domain's earlier roots: %v", identity.ErrUnavailable, err)
	}

	all := slices.Clone(bundle.X509) // the history lacks a prepared root
	for _, c := range history {
		if discarded := !c.Root && !c.Compromised; c.Root || discarded {
			all = append(all, c.DER)
		}
	}
	known := &knownRoots{bundle: bundle, ours: map[string]bool{}}
	for _, der := range all {
		root, err := x509.ParseCertificate(der)
		known.ours[string(der)] = err == nil && identity.NamedAsOurs(root)
	}
	s.roots.Store(known)
	return known, nil
}

// resolveTrust sets c.trust and c.NeedsID.
func (s *Service) resolveTrust(c *settings) error {
	c.trust, c.NeedsID = trust{ca: c.CA}, false
	if c.CA == "" {
		return nil
	}
	known, err := s.currentRoots()
	if err != nil {
		return err
	}

	var others [][]byte
	var trustsSVIDs bool
	for block, rest := pem.Decode([]byte(c.CA)); block != nil; block, rest = pem.Decode(rest) {
		created, isRoot := known.ours[string(block.Bytes)]
		trustsSVIDs, c.trust.follows = trustsSVIDs || isRoot, c.trust.follows || created
		if !created && block.Type == "CERTIFICATE" {
			others = append(others, block.Bytes)
		}
	}
	atLevel := s.cfg.State.Level() >= featurelevel.DatabaseIdentity
	c.NeedsID = trustsSVIDs && atLevel
	if !c.trust.follows {
		return nil
	}
	if len(known.bundle.X509) == 0 { // an empty CA would stand for the system's roots
		return fmt.Errorf("%w: the trust bundle has no root yet", identity.ErrUnavailable)
	}

	var text strings.Builder
	for _, der := range slices.Concat(known.bundle.X509, others) {
		_ = pem.Encode(&text, &pem.Block{Type: "CERTIFICATE", Bytes: der}) // a Builder cannot fail
	}
	c.trust.ca = text.String()
	if atLevel {
		c.trust.sequence = known.bundle.Sequence
	}
	return nil
}

// currentTarget is the target with the certificates that count now.
func (c *settings) currentTarget() dblogin.Target {
	t := c.Target
	t.CA = c.trust.ca
	return t
}

func (c *settings) takesFirstID() bool { return c.NeedsID && !c.Identified && c.ServerID == "" }

// storeFirstID completes a record of an earlier release after a successful login. If the server had no SVID, the record
// accepts none from then on. After a failed write, the next connection tries again.
func (s *Service) storeFirstID(ctx context.Context, name string, c *settings) {
	if !c.NeedsID || c.Identified || txn.InTrial(ctx) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, noteTime)
	defer cancel()
	identified := *c
	identified.Identified = true
	if s.save(ctx, name, &identified) == nil {
		*c = identified
		s.cfg.Log.Info("recorded the SPIFFE ID of a database's server; members now reject any other",
			"database", name, "id", c.ServerID)
	}
}

// updateCA returns the certificates for an agent whose login has other ones. Once the agent reports that its programs
// have the current ones, the lease records that for the rotation's gate.
func (s *Service) updateCA(ctx context.Context, g secrets.Grant, l *secret.Lease) (string, error) {
	if len(g.CADigest) == 0 { // a Vault client, or an agent of 0.11.0
		return "", nil
	}
	c, err := s.load(l.Database)
	if err != nil {
		return "", err
	}
	if c.outdates(l) && l.CreatedAt.Before(c.MovedAt) { // the certificates may not fit the login's address
		return "", nil
	}
	if digest := sha256.Sum256([]byte(c.trust.ca)); !bytes.Equal(digest[:], g.CADigest) {
		return c.trust.ca, nil
	}

	isNews := func(a identity.Authority) bool {
		return a.Kind == identity.AuthorityX509 && l.Roots < a.Sequence && a.Sequence <= c.trust.sequence
	}
	if !g.ReloadsCA || !slices.ContainsFunc(s.cfg.State.Authorities(), isNews) {
		return "", nil
	}
	ctx, cancel := context.WithTimeout(ctx, noteTime)
	defer cancel()
	confirmed := *l
	confirmed.Roots = c.trust.sequence
	_, err = s.cfg.State.PutLease(ctx, confirmed)
	return "", err
}

// lackingRoot returns the live leases whose holders are not known to have an authority's root. For nil it returns all.
func (s *Service) lackingRoot(name string, c *settings, a *identity.Authority) []*secret.Lease {
	now, stamp := s.cfg.Now(), c.stamp()
	inFile := a != nil && rollout.HoldsRoot([]byte(c.CA), a.Anchor())
	return slices.DeleteFunc(s.logins(name), func(l *secret.Lease) bool {
		hasRoot := a != nil && (l.Roots >= a.Sequence || (inFile && stampOf(l) == stamp))
		return hasRoot || l.Ending != "" || !now.Before(l.ExpiresAt)
	})
}

// cannotReload reports whether the holder of a lease that lacks an authority's root is known to be running. Other
// leases may belong to programs that have exited, and then only have to expire.
func cannotReload(l *secret.Lease, a *identity.Authority) bool {
	return l.RenewOnly || (a != nil && l.ExtendedAt.After(a.PreparedAt))
}

// describeHolders counts leases, and names the first few holders.
func describeHolders(leases []*secret.Lease) string {
	const named = 3
	var holders []string
	for _, l := range leases {
		if l.RenewOnly {
			holders = append(holders, "Vault client "+l.Identity)
		} else {
			holders = append(holders, l.Identity)
		}
	}
	slices.Sort(holders)
	if holders = slices.Compact(holders); len(holders) > named {
		holders = append(holders[:named], fmt.Sprintf("and %d more", len(holders)-named))
	}
	return fmt.Sprintf("%s (%s)", prose.Count(len(leases), "login", "logins"), strings.Join(holders, ", "))
}

// RootCopies lists the databases that have a CA file, for a rotation to the authority fresh, which is nil until it is
// prepared.
func (s *Service) RootCopies(fresh *identity.Authority) (all []rollout.Copy) {
	for _, d := range s.cfg.State.Databases() {
		c, err := s.load(d.Name)
		if err != nil || c.CA == "" || d.Deleting { // Examine reports settings that cannot be read
			continue
		}
		one := rollout.Copy{
			Holder: rollout.Holder{Kind: rollout.Database, Name: d.Name}, PEM: []byte(c.CA), Follows: c.trust.follows,
			Update: "give it to \"countersign database update " + shellword.Quote(d.Name) + "\" with --ca-file",
		}
		if c.trust.follows {
			s.describeLag(&one, c, fresh)
		}
		all = append(all, one)
	}
	return all
}

// describeLag says which programs of a database that follows our roots lack the root of fresh.
func (s *Service) describeLag(one *rollout.Copy, c *settings, fresh *identity.Authority) {
	if c.trust.sequence == 0 {
		one.Lag = "a member of release 0.11.0 would keep the old root, and the cluster can still go back to that " +
			"release. " + finishUpgrade
		one.Stuck = true
		return
	}

	lacking := s.lackingRoot(one.Name, c, fresh)
	stuck := slices.DeleteFunc(slices.Clone(lacking), func(l *secret.Lease) bool { return !cannotReload(l, fresh) })
	switch {
	case len(stuck) > 0:
		one.Lag = "the field ca cannot be reloaded for " + describeHolders(stuck) + ". If those programs use the " +
			"field, restart them once the new root is in the bundle"
		one.Stuck = true
	case len(lacking) > 0 && fresh != nil:
		one.Lag = "the new field ca has not reached " + describeHolders(lacking) + ". If a program has exited, or " +
			"has the field in a variable, the wait lasts until its login expires"
		for _, l := range lacking {
			one.Until = times.Later(one.Until, l.ExpiresAt)
		}
	}
}

// examineRoots names the running programs that a rotation has left without the root that now signs. Below an upstream,
// an authority's sequence does not tell when its root came.
func (s *Service) examineRoots(x *checks.Report, name string) {
	c, err := s.load(name)
	if err != nil || c.trust.sequence == 0 {
		return
	}
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind != identity.AuthorityX509 || a.State != identity.AuthorityActive || len(a.Roots) > 0 {
			continue
		}
		stuck := slices.DeleteFunc(s.lackingRoot(name, c, &a), func(l *secret.Lease) bool {
			return !cannotReload(l, &a)
		})
		if len(stuck) > 0 {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Database(name),
				Problem: "the field ca of " + describeHolders(stuck) + " lacks the root that now signs, so programs " +
					"that use the field reject the server's new SVIDs",
				Remedy:  "restart those programs. This warning ends when their old logins expire or are revoked",
				Command: "countersign database leases " + shellword.Quote(name),
			})
		}
	}
}
