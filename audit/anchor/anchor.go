// Package anchor holds what the cluster keeps in order to check audit logs: every root that it has had, and the heads
// of the members' hash chains. A hash chain shows neither that its end is missing nor that it is an earlier copy of
// itself. A head that is stored elsewhere shows both. docs/dev/AUDIT.md has the design.
package anchor

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// Head names the last durable record of a log at some time. Through the chain it confirms all records before it.
type Head struct {
	Seq  uint64    `json:"seq"`
	Hash string    `json:"hash"` // hex SHA-256 of the record's line
	Time time.Time `json:"time"`
}

// Log holds the heads of one hash chain. A member's name has several logs in turn: a new one begins when the member is
// replaced or restored, which gives it a new lasting key, and when it finds that it has lost records.
type Log struct {
	Number uint64 `json:"number"` // later logs have higher ones
	Member string `json:"member"`
	Key    string `json:"key"`   // see KeyName
	Heads  []Head `json:"heads"` // oldest first; see Add
	Loss   *Loss  `json:"loss,omitempty"`
	// EndedAt is when the member was removed or replaced. The heads cannot tell that, because a member stores none in
	// its first minute or while it is cut off from the leader. So a log that has ended may have no heads at all.
	EndedAt time.Time `json:"ended_at,omitzero"`
}

// Loss says that the member found its files without the log's last head.
type Loss struct {
	FoundAt        time.Time `json:"found_at"`
	AcknowledgedBy string    `json:"acknowledged_by,omitempty"`
	Reason         string    `json:"reason,omitempty"` // that the admin gave
}

// maxHeads gives each day of the default retention a head.
const maxHeads = 93

// KeyName returns the name of a member's lasting key in PKIX DER.
func KeyName(key []byte) string {
	sum := sha256.Sum256(key)
	return hex.EncodeToString(sum[:16])
}

// Last returns the newest head, or the zero Head. l may be nil.
func (l *Log) Last() Head {
	if l == nil || len(l.Heads) == 0 {
		return Head{}
	}
	return l.Heads[len(l.Heads)-1]
}

// Add makes h the newest head. Of the earlier ones, the log keeps its first and the last of each recent day. They
// confirm copies that end before the newest.
func (l *Log) Add(h Head) {
	const day = 24 * time.Hour
	if n := len(l.Heads); n > 1 && l.Last().Time.Truncate(day).Equal(h.Time.Truncate(day)) {
		l.Heads = l.Heads[:n-1]
	}
	if l.Heads = append(l.Heads, h); len(l.Heads) > maxHeads {
		l.Heads = slices.Delete(l.Heads, 1, 2)
	}
}

// Alarms reports whether the log has a loss that nobody has acknowledged.
func (l *Log) Alarms() bool { return l.Loss != nil && l.Loss.AcknowledgedBy == "" }

// DescribeLoss needs a log with a loss.
func (l *Log) DescribeLoss() string {
	return fmt.Sprintf("the member's audit log was truncated, replaced or restored from an older copy. Record %d "+
		"existed at %s, but was missing at %s",
		l.Last().Seq, l.Last().Time.UTC().Format(time.RFC3339), l.Loss.FoundAt.UTC().Format(time.RFC3339))
}

// AcknowledgeCommand returns the command that ends the alarm of a loss, without its reason.
func (l *Log) AcknowledgeCommand() string {
	return fmt.Sprintf("countersign audit acknowledge --log %d", l.Number)
}

// Check fails for a log that the store could not have written.
func (l *Log) Check() error {
	if l.Member == "" || len(l.Heads) > maxHeads || l.Loss != nil && len(l.Heads) == 0 {
		return fmt.Errorf("%w: the record of audit log %d is malformed (expected a member name and 1 to %d hashes). "+
			"Either the data is damaged, or this is a bug in Countersign", identity.ErrInvalid, l.Number, maxHeads)
	}
	var before uint64
	for _, h := range l.Heads {
		raw, err := hex.DecodeString(h.Hash)
		if err != nil || len(raw) != sha256.Size || hex.EncodeToString(raw) != h.Hash || h.Seq <= before {
			return fmt.Errorf("%w: the saved hash of record %d in audit log %d is malformed or out of order. "+
				"Either the data is damaged, or this is a bug in Countersign", identity.ErrInvalid, h.Seq, l.Number)
		}
		before = h.Seq
	}
	return nil
}

// Current returns the log that the member with this key continues, or nil if it has recorded no head yet.
func Current(logs []Log, member, key string) *Log {
	for i := len(logs) - 1; i >= 0; i-- {
		if l := &logs[i]; l.Member == member {
			if l.Key != key {
				return nil
			}
			return l
		}
	}
	return nil
}

// Certificate is a certificate of an authority or of its upstream that matters to old checkpoints.
type Certificate struct {
	DER         []byte `json:"der"`
	Root        bool   `json:"root,omitempty"`
	Compromised bool   `json:"compromised,omitempty"`
}

// CertificatesOf returns the roots of an authority that has signed X.509-SVIDs, and marks its key if it was tainted.
func CertificatesOf(a *identity.Authority) (out []Certificate) {
	if a.Kind != identity.AuthorityX509 || a.State == identity.AuthorityPrepared || len(a.Cert) == 0 {
		return nil
	}
	for _, root := range a.Roots {
		out = append(out, Certificate{DER: root, Root: true})
	}
	if own := (Certificate{a.Cert, len(a.Roots) == 0, !a.TaintedAt.IsZero()}); own.Root || own.Compromised {
		out = append(out, own)
	}
	return out
}

// Version is that of a Set's format.
const Version = 1

// Set is all that a cluster exports for the check of its audit logs. It holds no secret.
type Set struct {
	Version     int       `json:"version"`
	TrustDomain string    `json:"trust_domain"`
	Member      string    `json:"exported_by"`
	Time        time.Time `json:"exported_at"`
	Roots       [][]byte  `json:"roots"`       // DER, the compromised ones too
	Compromised [][]byte  `json:"compromised"` // SHA-256 of public keys in PKIX DER
	// Logs are in the order of their numbers. A present member that has recorded no head yet has one without heads.
	Logs []Log `json:"logs"`
}

// Parse reads a Set. Its errors wrap identity.ErrInvalid.
func Parse(raw []byte) (*Set, error) {
	s := new(Set)
	err := json.Unmarshal(raw, s)
	switch {
	case s.Version > Version:
		return nil, fmt.Errorf("%w: the saved output of \"countersign audit anchors\" has format %d, but this "+
			"release reads format %d. Use a newer release",
			identity.ErrInvalid, s.Version, Version)
	case err == nil && (s.Version != Version || s.TrustDomain == "" || s.Logs == nil):
		err = errors.New("the JSON is incomplete. It needs the format version, the trust domain and the list of " +
			"audit logs")
	}
	if err != nil {
		return nil, fmt.Errorf("%w: the input is not the output of \"countersign audit anchors\": %v",
			identity.ErrInvalid, err)
	}
	for i, der := range s.Roots {
		if _, err := x509.ParseCertificate(der); err != nil {
			return nil, fmt.Errorf("%w: root %d: %v", identity.ErrInvalid, i+1, err)
		}
	}
	for i := range s.Logs {
		if err := s.Logs[i].Check(); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// AddRoots adds the roots to a pool.
func (s *Set) AddRoots(pool *x509.CertPool) {
	for _, der := range s.Roots {
		if root, err := x509.ParseCertificate(der); err == nil { // Parse has refused any other
			pool.AddCert(root)
		}
	}
}

// Distrusts reports whether the certificate's key is compromised.
func (s *Set) Distrusts(c *x509.Certificate) bool {
	sum := sha256.Sum256(c.RawSubjectPublicKeyInfo)
	return slices.ContainsFunc(s.Compromised, func(h []byte) bool { return bytes.Equal(h, sum[:]) })
}

// Rules say how a log is compared with a Set.
type Rules struct {
	*Set
	// Live says that the lines come from the running member that exported the set, so they are its newest log.
	Live bool
	// Pinned says that the user chose the roots, so a checkpoint that leads to none of them is always a fault.
	Pinned bool
}
