package secret

import (
	"fmt"
	"regexp"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

var (
	databasePattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]*$`)
	leasePattern    = regexp.MustCompile(`^[a-z2-7]{26}$`)
)

// Database is what all members must know about a database without opening its settings, which are the secret
// database/NAME. A database without this record is not used.
type Database struct {
	Name string `json:"name"`
	// Restored is set by a restore. Nothing may touch the database until an operator clears it, because the cluster
	// that the backup came from may still run.
	Restored bool `json:"restored,omitempty"`
	// Deleting has the leader end all leases, and then remove the settings and this record.
	Deleting bool   `json:"deleting,omitempty"`
	Trouble  string `json:"trouble,omitempty"` // why the leader cannot reach it to end leases
	Revision uint64 `json:"revision,omitempty"`
}

// Check accepts a name of one segment. The error wraps identity.ErrInvalid.
func (d *Database) Check() error {
	if len(d.Name) > 63 || !databasePattern.MatchString(d.Name) {
		return fmt.Errorf(`%w: a database name must have 1 to 63 ASCII letters, digits, ".", "_" and "-", and must `+
			"begin with a letter or digit", identity.ErrInvalid)
	}
	return nil
}

// Lease is the record of one login in a database. It is written before the login is made, and deleted after the login
// is dropped. It holds no password.
type Lease struct {
	ID       string `json:"id"` // random, and part of the login's name
	Database string `json:"database"`
	Identity string `json:"identity"` // the SPIFFE ID that a policy allowed
	// Selectors are the workload's, without its pod's facts. They are empty if the caller came with an SVID.
	Selectors []identity.Selector `json:"selectors,omitempty"`
	Basis     identity.Basis      `json:"basis,omitzero"`     // of that SVID
	Replaces  string              `json:"replaces,omitempty"` // the lease that the workload had when it asked
	CreatedAt time.Time           `json:"created_at"`
	ExpiresAt time.Time           `json:"expires_at"`
	Made      bool                `json:"made,omitempty"`    // the login was made, and its password may be out
	Ending    string              `json:"ending,omitempty"`  // why it must end; only a graver reason replaces it
	Trouble   string              `json:"trouble,omitempty"` // why the login could not be ended, or what it Waits for
	Revision  uint64              `json:"revision,omitempty"`

	// Serial (hex) and Mark tell which revocations cover the lease. They are those of the SVID; without one, Mark is
	// the revision at which the lease was granted. They need level 5.
	Serial string `json:"serial,omitempty"`
	Mark   uint64 `json:"mark,omitempty"`

	// ExtendedAt is when ExpiresAt was last moved, and ExtendedBy the Serial of the SVID used. They need level 6.
	ExtendedAt time.Time `json:"extended_at,omitzero"`
	ExtendedBy string    `json:"extended_by,omitempty"`

	// The remaining fields need level 10.

	// RenewOnly says that the holder is a Vault client, which may be unable to switch to a new login.
	RenewOnly bool `json:"renew_only,omitempty"`
	// Refusal says why such a lease will not be extended. Failure is the error of a renewal that may succeed later. An
	// extension clears both.
	Refusal string `json:"refusal,omitempty"`
	Failure string `json:"failure,omitempty"`
	// Dropped says that the login is gone, and the lease only stays to report that its holder has lost it.
	Dropped bool `json:"dropped,omitempty"`
	// RoleOID is the OID that the login's PostgreSQL role had when it was first seen.
	RoleOID string `json:"role_oid,omitempty"`

	// Roots is the sequence of the newest bundle whose roots the holder is known to have in the login's field ca. It is
	// set only if the database follows our roots, and needs level 11.
	Roots uint64 `json:"roots,omitempty"`
}

// CAField is the field of a login's value with the certificates that verify its server. It is the only one that can
// change while the login lasts.
const CAField = "ca"

// LoginTime is how long a member may take to make a login. An agent must wait longer.
const LoginTime = 20 * time.Second

// Key sorts leases by database.
func (l *Lease) Key() string { return l.Database + "/" + l.ID }

// Life is how long the lease lasts in all.
func (l *Lease) Life() time.Duration { return l.ExpiresAt.Sub(l.CreatedAt) }

// RefreshAt is when two thirds of the time from its creation, or its last extension, to its expiry are over.
func (l *Lease) RefreshAt() time.Time {
	if !l.ExtendedAt.IsZero() {
		return l.ExtendedAt.Add(l.ExpiresAt.Sub(l.ExtendedAt) / 3 * 2)
	}
	return l.CreatedAt.Add(l.Life() / 3 * 2)
}

// LeaseWaits begins the Trouble of a lease that Waits.
const LeaseWaits = "it is locked, and stays because "

// Waits reports whether the login can no longer be used, and only stays for the sake of its objects.
func (l *Lease) Waits() bool { return strings.HasPrefix(l.Trouble, LeaseWaits) }

// Check checks what the sweep relies on. The error wraps identity.ErrInvalid.
func (l *Lease) Check() error {
	if !leasePattern.MatchString(l.ID) || l.Identity == "" || l.Life() <= 0 {
		return fmt.Errorf("%w: the record of database lease %q is malformed. "+
			"Either the data is damaged, or this is a bug in Countersign", identity.ErrInvalid, l.ID)
	}
	return (&Database{Name: l.Database}).Check()
}
