package databases

import (
	"crypto/sha256"
	"encoding/base32"
	"encoding/json"
	"strings"
	"time"

	"countersign.io/countersign/secrets/secret"
)

// A login is a copy of its database's settings: its value has the address and the CA, and its role has the limit of
// connections. An agent's login is therefore extended only while those settings are still current. changes.go has the
// exceptions for Vault clients. The stamp covers the CA file as it was given, so a rotation of our roots changes none.
//
// The end of a lease's ID is a stamp, which is a hash of the settings that the login was made with. The ID is the one
// part that never changes when a member rewrites the lease or the settings, and the comparison of stamps needs no
// clock.

const (
	// stampMark begins a stamp. One in a million of the IDs without a stamp has it too, and that login is replaced.
	stampMark = "2set"
	// stampLength includes the mark, which leaves 30 bits for the hash.
	stampLength = 10
)

// stamp hashes the settings, except those that are known not to reach a login. A new setting therefore counts unless it
// is cleared here. It needs omitempty, or an upgrade would change every stamp and so replace every login.
func (c *settings) stamp() string {
	login := *c
	login.User, login.Password, login.Next, login.RotatedAt = "", "", "", time.Time{} // the management account
	login.TTL, login.MaxTTL = 0, 0                                                    // each extension applies these
	login.MaxLogins, login.PerIdentity, login.Changed, login.Harmless = 0, 0, false, nil
	login.ServerID, login.NoCleartext, login.Identified, login.MovedAt = "", false, false, time.Time{}
	login.CA = certificatesOf(c.CA) // earlier releases stored other text too, which any update drops
	raw, _ := json.Marshal(login)   // only a time could fail, and that is zero
	sum := sha256.Sum256(raw)
	return (stampMark + strings.ToLower(base32.StdEncoding.EncodeToString(sum[:])))[:stampLength]
}

// outdates reports whether the lease's login was made with other settings than these.
//
// A stored lease may have no stamp. It counts as current until the settings next change, because otherwise
// an upgrade would take the login from every application that cannot read a new one.
func (c *settings) outdates(l *secret.Lease) bool {
	if stampOf(l) == "" {
		return c.Changed
	}
	return stampOf(l) != c.stamp()
}

// stampOf returns "" for a lease without a stamp.
func stampOf(l *secret.Lease) string {
	if stamp := l.ID[len(l.ID)-stampLength:]; strings.HasPrefix(stamp, stampMark) {
		return stamp
	}
	return ""
}
