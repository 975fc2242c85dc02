package member

import (
	"cmp"
	"context"
	"crypto/x509"
	"os"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// firstStart compares the settings that act on an empty data_dir with what the member has stored since. The member
// keeps serving if they disagree, because its data may be right and the setting a leftover.
type firstStart struct {
	config       *config.Server
	bootstrapped bool // this member created its cluster
	members      []identity.Member
	authorities  []identity.Authority
}

func (m *member) examineFirstStart(ctx context.Context, x *checks.Report) {
	firstStart{m.c, m.data.Bootstrapped(), m.store.Members(), m.store.Authorities()}.examine(ctx, x)
}

// logFirstStart tells an operator who has just changed such a setting that it had no effect.
func (m *member) logFirstStart(ctx context.Context) {
	var x checks.Report
	m.examineFirstStart(ctx, &x)
	for _, f := range x.Findings {
		m.log.Warn("a setting disagrees with this member's data; run countersign check", "problem", f.What)
	}
}

func (f firstStart) examine(ctx context.Context, x *checks.Report) {
	c, where := f.config, place.Member(f.config.Name)
	if t, written, ok := f.leftoverToken(ctx); ok && f.isForeign(t, written) {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  where,
			Problem: "the token in join_token_file seems to be for another cluster, at " +
				identity.Printable(strings.Join(t.Addresses, ", ")) + ". The member ignores it, because data_dir " +
				"already belongs to this cluster",
			Remedy: "run \"countersign cluster members\" on this member. If it is in the right cluster, delete the " +
				"token's file. Otherwise stop the member, move its data_dir away, and start it with a new token",
		})
	}
	// The value "newest" may stay set for a later disaster, so only a backup's name shows that a restore was wanted.
	if name := c.Backup.Restore; f.bootstrapped && name != "" && name != config.RestoreNewest {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  where,
			Problem: "backup.restore names the backup " + name + ", but it was not restored, because this member " +
				"had already created a new cluster",
			Remedy: "remove the setting to keep this cluster. To replace it with the backup, follow " +
				"docs/operate/backup-kubernetes.md#restore-on-kubernetes",
		})
	}
	f.examineAlgorithms(x)
}

// examineAlgorithms reports settings that the active authorities do not follow. A default disagrees only with RSA,
// because every other algorithm stays once an admin has chosen it.
func (f firstStart) examineAlgorithms(x *checks.Report) {
	c, where := f.config, place.Member(f.config.Name)
	for _, a := range f.authorities {
		setting, value, wants := "ca.algorithm", c.CA.Algorithm, identity.Algorithm(c.CA.Algorithm)
		if a.Kind == identity.AuthorityJWT {
			setting, value, wants = "ca.jwt_algorithm", c.CA.JWTAlgorithm, c.CA.JWTKeyType()
		}
		signs := a.Algorithm()
		switch {
		case a.State != identity.AuthorityActive, signs == wants:
		case wants == identity.RSA2048, wants == identity.P256 && signs == identity.RSA2048:
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  where,
				Problem: "ca.jwt_algorithm is " + c.CA.JWTAlgorithm + ", but the cluster signs with " + signs.JWT() +
					" until its next rotation",
				Remedy: "to change the algorithm now, set it on every member and rotate the JWT authority " +
					"(docs/previews/cloud-logins.md)",
			})
		case wants != identity.P256:
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  where,
				Problem: setting + " is " + value + ", but that counts only for a new CA, and this cluster " +
					"signs with " + string(signs),
				Remedy: "remove the setting, or change the algorithm as docs/operate/algorithms.md describes",
			})
		}
	}
}

// leftoverToken reads join_token_file, unless that could block. A spent token is often deleted, which is no fault.
func (f firstStart) leftoverToken(ctx context.Context) (t node.Token, written time.Time, ok bool) {
	path := f.config.JoinTokenFile
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() || durable.IsStdin(path) {
		return node.Token{}, time.Time{}, false
	}
	t, err = readJoinToken(ctx, f.config)
	return t, info.ModTime(), err == nil
}

// isForeign reports whether another cluster seems to have created a token. Over the years a cluster replaces both its
// members and its roots, so either of them is enough to recognize the token with which a member has joined. If both
// are unknown, that proves nothing about a file which was written before the oldest remaining authority began to sign.
func (f firstStart) isForeign(t node.Token, written time.Time) bool {
	unjoined := f.bootstrapped && len(f.members) <= 1 // as after a first start without the setting
	for _, m := range f.members {
		// Its own address proves nothing, because the cluster that it has lost may still list it.
		if m.ID != f.config.Name && slices.Contains(t.Addresses, m.Address) {
			return false
		}
	}
	for _, a := range f.authorities {
		if node.Pin(a.PublicKey) == t.Pin {
			return false
		}
		if unjoined { // two clusters may share an upstream root
			continue
		}
		for _, der := range a.Roots {
			if root, err := x509.ParseCertificate(der); err == nil && node.Pin(root.RawSubjectPublicKeyInfo) == t.Pin {
				return false
			}
		}
	}
	return slices.ContainsFunc(f.authorities, func(a identity.Authority) bool {
		return a.Kind == identity.AuthorityX509 && (unjoined || cmp.Or(a.ActivatedAt, a.NotBefore).Before(written))
	})
}
