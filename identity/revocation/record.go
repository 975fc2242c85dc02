// Package revocation holds the record of a revocation and the one rule for what it covers. Members, agents, proxies and
// the SDK all apply that rule, by Set.Covers.
//
// No clock decides which SVIDs were "issued so far". The state has a counter that each change of a revocation raises,
// and a member writes its value into each SVID. That is the SVID's mark. A revocation covers the SVIDs
// whose mark is missing or older than itself. So a replacement is valid at once, and an SVID from a member that was
// behind is covered, even if that member issued it afterwards.
//
// Of two records with one key, the higher revision wins, and a deletion is a record too. So whoever holds revocations
// merges all that it hears, in any order, and forgets a record only when it expires. Neither a member that is behind
// nor a restored backup can take a revocation back.
package revocation

import (
	"bytes"
	"cmp"
	"encoding/hex"
	"errors"
	"fmt"
	"math/big"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// Limits of records.
const (
	// Max bounds the records that admins make. Those of bans and of ACME clients never keep one from being made.
	Max = 50_000
	// MaxACME bounds those of all ACME clients, and MaxPerAccount those of one account's.
	MaxACME       = 10_000
	MaxPerAccount = 100

	MaxReasonBytes = 256
	// Leeway is how long a record outlasts what it covers. Verifiers of JWTs accept one for a minute after its expiry.
	Leeway = time.Minute
	// StolenACMEKeyTime is how much longer the record of an ACME certificate with a stolen key lasts. Members do not
	// certify that key again meanwhile, so a host that keeps it fails visibly once its certificate has expired.
	StolenACMEKeyTime = identity.MaxACMETTL
)

// Record is one revocation. It needs level 5. With a Serial it covers that certificate. Without one it covers the
// earlier SVIDs of ID and of Holders.
type Record struct {
	Serial Serial `json:"serial,omitzero"`
	// ID is a workload's, a person's or an agent's. Beside a Serial it only says whose the certificate is, if known.
	ID string `json:"id,omitempty"`
	// Holders are the tags of agents and nodes, as the SVIDs that came through them have them (package origin).
	Holders []uint32 `json:"holders,omitempty"`
	// People are covered under any name, beside whoever has the name in ID. See PersonOf.
	// They need level 6.
	People []string `json:"people,omitempty"`
	// Before is the time of issue from which an SVID needs no mark. No member that has missed the revocation issues
	// that late, and other issuers of the trust domain write no marks.
	Before time.Time `json:"before,omitzero"`
	// BlockUntil is when members issue SVIDs for ID again; zero: they never stopped.
	BlockUntil time.Time `json:"block_until,omitzero"`
	// ExpiresAt is when all that it covers has expired.
	ExpiresAt time.Time `json:"expires_at"`
	// Deleted says that it covers and blocks nothing any more.
	Deleted bool `json:"deleted,omitempty"`
	// Revision is the mark of its last change. The store sets it.
	Revision Mark `json:"revision,omitempty"`

	// Cluster is the one that made the record, and At is when. The store sets both from level 6 on, unless the record
	// has a Serial.
	Cluster  Cluster   `json:"cluster,omitempty,string"`
	At       time.Time `json:"at,omitzero"`
	Upstream *Upstream `json:"upstream,omitempty"` // nil: the record is this cluster's own

	// Agents and proxies do not need the rest.

	Index     uint64    `json:"index,omitempty"` // see LogIndex; level 5 leaves it out if it equals Revision
	Reason    string    `json:"reason,omitempty"`
	By        string    `json:"by,omitempty"`      // who made it
	Account   string    `json:"account,omitempty"` // the ACME account whose client made it
	Ban       bool      `json:"ban,omitempty"`     // it was made by the ban of the agent ID
	CreatedAt time.Time `json:"created_at,omitzero"`
}

// Key names the record: its serial number in hex, or else its ID.
func (r *Record) Key() string {
	if r.Serial.IsZero() {
		return r.ID
	}
	return r.Serial.String()
}

// LogIndex returns the revision of the state from which on it has had the record.
func (r *Record) LogIndex() uint64 { return cmp.Or(r.Index, uint64(r.Revision)) }

// ReasonKeyCompromise is the Reason of an ACME client that reports its key as stolen.
const ReasonKeyCompromise = "keyCompromise"

// SaysKeyIsStolen is false only if an ACME client has made the record for another reason, such as a replacement.
func (r *Record) SaysKeyIsStolen() bool { return r.Account == "" || r.Reason == ReasonKeyCompromise }

// Check reports every fault of a record, joined. Each wraps identity.ErrInvalid.
func (r *Record) Check() error {
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: "+format, append([]any{identity.ErrInvalid}, args...)...))
	}
	switch id, err := spiffeid.FromString(r.ID); {
	case r.ID == "" && !r.Serial.IsZero():
	case err != nil || id.Path() == "":
		bad("revocation of %.200q has an invalid target. Give a serial number, or a SPIFFE ID with a path", r.ID)
	case identity.RoleOf(id) == identity.RoleMember:
		bad("%s is a member of the CA cluster, and cannot be revoked. "+
			"To remove the member, run: `countersign cluster remove NAME`", r.ID)
	}
	if !r.Serial.IsZero() && (!r.BlockUntil.IsZero() || len(r.Holders) > 0) {
		bad("cannot block new SVIDs by revoking a serial number, which affects only that certificate. " +
			"Revoke the SPIFFE ID instead")
	}
	if r.ExpiresAt.IsZero() || r.Serial.IsZero() && r.Before.IsZero() {
		bad("the revocation of %.200s has no cut-off time or no expiry", r.Key())
	}
	if r.Upstream != nil && (r.Cluster == 0 || !r.HasAdoptedKey() || !r.Serial.IsZero()) {
		bad("the upstream's revocation of %.200s cannot be imported, because its cluster or its ID is invalid. "+
			"This is probably a bug in Countersign", r.Key())
	}
	if len(r.Reason) > MaxReasonBytes || !utf8.ValidString(r.Reason) || identity.Printable(r.Reason) != r.Reason {
		bad("the reason %.50q is invalid. It must be one line of at most %d bytes", r.Reason, MaxReasonBytes)
	}
	return errors.Join(errs...)
}

// Serial is a certificate's serial number, big-endian. RFC 5280 allows 20 bytes. Zero stands for none.
type Serial [20]byte

// SerialOf returns zero for a number that no SVID of a member has.
func SerialOf(n *big.Int) (s Serial) {
	if n != nil && n.Sign() > 0 && n.BitLen() <= 8*len(s) {
		n.FillBytes(s[:])
	}
	return s
}

// ParseSerial reads hex digits in either case, also as other programs print them: after "serial=" or "0x", or with
// colons or hyphens between them.
func ParseSerial(text string) (Serial, error) {
	digits := strings.ToLower(strings.Join(strings.Fields(text), ""))
	digits = strings.TrimPrefix(strings.TrimPrefix(digits, "serial="), "0x")
	if !strings.HasPrefix(digits, "-") { // a negative number is another number
		digits = strings.ReplaceAll(digits, "-", "")
	}
	digits = strings.TrimLeft(strings.ReplaceAll(digits, ":", ""), "0")
	var s Serial
	if missing := hex.EncodedLen(len(s)) - len(digits); missing >= 0 && digits != "" {
		if _, err := hex.Decode(s[:], []byte(strings.Repeat("0", missing)+digits)); err == nil {
			return s, nil
		}
	}
	return Serial{}, fmt.Errorf("%w: serial number %.100q must be up to 40 hex digits, as printed by \"openssl x509 "+
		"-noout -serial\"", identity.ErrInvalid, text)
}

// IsZero reports whether there is no serial number.
func (s Serial) IsZero() bool { return s == Serial{} }

// String returns the number as audit records have it: in lower-case hex, without leading zeros.
func (s Serial) String() string {
	return strings.TrimPrefix(hex.EncodeToString(bytes.TrimLeft(s[:], "\x00")), "0")
}

// MarshalText returns the result of String.
func (s Serial) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText undoes MarshalText.
func (s *Serial) UnmarshalText(text []byte) (err error) {
	*s, err = ParseSerial(string(text))
	return err
}

// Listed reports whether the record is a revocation that operators see.
func (r *Record) Listed() bool {
	void := r.Upstream == nil && r.HasAdoptedKey()
	return !r.Deleted && !void
}
