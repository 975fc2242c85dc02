package identity

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// MigrationPhase says whether a migration from SPIRE is under way, or how it ended.
type MigrationPhase string

// The phases of a migration.
const (
	MigrationActive   MigrationPhase = "active"
	MigrationFinished MigrationPhase = "finished"
	MigrationAborted  MigrationPhase = "aborted"
)

// Limits of a migration. Every agent and every workload holds SPIRE's keys.
const (
	MaxSPIREKeys     = 256       // roots, and JWT keys likewise: a server may add some at each start
	MaxSPIREKeyBytes = 128 << 10 // of all of them
	MaxSPIREAdmins   = 1000
	MaxGivenKeys     = 4096
)

// Migration is the replicated state of a move from a SPIRE server of the same trust domain. The record outlives the
// move, because SPIRE cannot remove the keys that it was given.
type Migration struct {
	Phase     MigrationPhase `json:"phase"`
	Address   string         `json:"address"` // of SPIRE's server API, host:port
	StartedAt time.Time      `json:"started_at,omitzero"`
	EndedAt   time.Time      `json:"ended_at,omitzero"`
	// SyncTime is how long SPIRE must serve a key of ours before its agents and partners are taken to have it.
	SyncTime time.Duration `json:"sync_time,omitempty"`
	// PublishMLDSA lets SPIRE's ML-DSA keys into programs' JWKS and bundle maps.
	PublishMLDSA bool `json:"publish_ml_dsa,omitempty"`

	// SPIRE's own keys, sorted. They are set only while the migration is active.
	Roots []SPIRERoot `json:"roots,omitempty"`
	JWT   []JWTKey    `json:"jwt,omitempty"`
	// Given lists our keys that are, or are about to be, in SPIRE's bundle. They never count as SPIRE's, or a key that
	// was revoked here would come back.
	Given []GivenKey `json:"given,omitempty"`

	// The SPIFFE IDs that have power over SPIRE's server, sorted: those of its admin and downstream entries, and those
	// of its configuration, which an operator names.
	EntryAdmins      []string `json:"entry_admins,omitempty"`
	ConfiguredAdmins []string `json:"configured_admins,omitempty"`

	// LongestTTL is the longest lifetime that SPIRE is known to have given an SVID. UnusedSince is since when it has
	// had no agent and no downstream entry; zero: it has one.
	LongestTTL  time.Duration `json:"longest_ttl,omitempty"`
	UnusedSince time.Time     `json:"unused_since,omitzero"`

	Revision uint64 `json:"revision,omitempty"`
}

// SPIRERoot is an X.509 authority of SPIRE's bundle. Workloads trust a tainted one until SPIRE revokes it, but it no
// longer identifies SPIRE's server.
type SPIRERoot struct {
	Cert    []byte `json:"cert"` // DER
	Tainted bool   `json:"tainted,omitempty"`
}

// GivenKey is a root or a JWT key of our bundle that SPIRE gets.
type GivenKey struct {
	Kind     AuthorityKind `json:"kind"`
	ID       string        `json:"id"`     // the subject key ID in hex, or the kid
	Digest   string        `json:"digest"` // KeyDigest of the certificate or the public key
	NotAfter time.Time     `json:"not_after"`
	Synced   bool          `json:"synced,omitempty"` // SPIRE has served it for SyncTime
}

// KeyDigest identifies a certificate or a public key (DER).
func KeyDigest(der []byte) string {
	sum := sha256.Sum256(der)
	return hex.EncodeToString(sum[:])
}

// MigrationPath is the path of the SPIFFE ID with which members call SPIRE. No entry can give it.
const MigrationPath = "/" + ReservedPath + "/migration"

// Active reports whether the migration is under way. A nil one is not.
func (m *Migration) Active() bool { return m != nil && m.Phase == MigrationActive }

// GivenIndex returns the position in Given of a certificate or public key (DER), or -1.
func (m *Migration) GivenIndex(der []byte) int {
	digest := KeyDigest(der)
	return slices.IndexFunc(m.Given, func(k GivenKey) bool { return k.Digest == digest })
}

// HasRoot reports whether a certificate (DER) is among SPIRE's own roots.
func (m *Migration) HasRoot(der []byte) bool {
	return slices.ContainsFunc(m.Roots, func(r SPIRERoot) bool { return bytes.Equal(r.Cert, der) })
}

// EmpowersInSPIRE reports whether an X.509-SVID with this ID could act as SPIRE's server, agent or admin. It ignores
// case, as SPIRE's look-up of entries does on MySQL. The cluster's own IDs are exempt: no entry can give them, and
// SPIRE must not be able to shut out our agents or admins by naming them.
func (m *Migration) EmpowersInSPIRE(id spiffeid.ID) bool {
	if hasPrefix(id.Path(), "/"+ReservedPath+"/") {
		return false
	}
	path, name := strings.ToLower(id.Path()), id.String()
	same := func(admin string) bool { return strings.EqualFold(admin, name) }
	return path == MigrationPath || strings.HasPrefix(path+"/", "/spire/") ||
		slices.ContainsFunc(m.EntryAdmins, same) || slices.ContainsFunc(m.ConfiguredAdmins, same)
}

// Check validates the record's phase and size.
func (m *Migration) Check() error {
	bad := func(format string, args ...any) error {
		return fmt.Errorf("%w: the migration from SPIRE: "+format, append([]any{ErrInvalid}, args...)...)
	}
	size := 0
	for _, r := range m.Roots {
		size += len(r.Cert)
	}
	for _, k := range m.JWT {
		size += len(k.ID) + len(k.PublicKey)
	}
	switch admins := len(m.EntryAdmins) + len(m.ConfiguredAdmins); {
	case m.Phase != MigrationActive && m.Phase != MigrationFinished && m.Phase != MigrationAborted:
		return bad("unknown phase %q", m.Phase)
	case !m.Active() && len(m.Roots)+len(m.JWT) > 0:
		return bad("cannot save the migration as finished or aborted while it still lists SPIRE's keys as trusted. " +
			"This is a bug in Countersign")
	case len(m.Roots) > MaxSPIREKeys || len(m.JWT) > MaxSPIREKeys || size > MaxSPIREKeyBytes:
		return bad("SPIRE's bundle is too large to migrate (%d valid roots, %d JWT keys, %d bytes). The limits are %d "+
			"keys of each kind and %d bytes", len(m.Roots), len(m.JWT), size, MaxSPIREKeys, MaxSPIREKeyBytes)
	case admins > MaxSPIREAdmins:
		return bad("SPIRE has too many admin and downstream IDs to migrate (%d, the limit is %d). "+
			"Remove the unused ones", admins, MaxSPIREAdmins)
	case len(m.Given) > MaxGivenKeys:
		return bad("the migration has added too many keys to SPIRE's bundle (%d, the limit is %d). "+
			"More can be added when earlier keys have expired", len(m.Given), MaxGivenKeys)
	case m.SyncTime < 0 || m.LongestTTL < 0:
		return bad("a duration is negative")
	}
	return nil
}

// SPIREKeys are the keys that a bundle carries for workloads during a migration. None is among the bundle's own.
type SPIREKeys struct {
	X509 [][]byte          `json:"x509,omitempty"` // DER certificates
	JWT  map[string][]byte `json:"jwt,omitempty"`  // kid -> PKIX DER
}

// Equal reports whether two sets, which may be nil, are the same.
func (k *SPIREKeys) Equal(o *SPIREKeys) bool {
	if k == nil || o == nil {
		return k == o
	}
	return slices.EqualFunc(k.X509, o.X509, bytes.Equal) && maps.EqualFunc(k.JWT, o.JWT, bytes.Equal)
}

// ForWorkloads returns the bundle with SPIRE's keys added to X509 and JWT, or b itself if it carries none. The result
// is for workloads and partners. It must never verify a member, an agent, an admin or a request for a secret.
func (b *Bundle) ForWorkloads() *Bundle {
	if b == nil || b.FromSPIRE == nil {
		return b
	}
	out := *b
	out.X509, out.JWT = slices.Concat(b.X509, b.FromSPIRE.X509), map[string][]byte{}
	maps.Copy(out.JWT, b.FromSPIRE.JWT)
	maps.Copy(out.JWT, b.JWT)
	return &out
}

// WithoutSPIRE undoes ForWorkloads.
func (b *Bundle) WithoutSPIRE() *Bundle {
	if b == nil || b.FromSPIRE == nil {
		return b
	}
	out := *b
	out.FromSPIRE, out.JWT = nil, maps.Clone(b.JWT)
	out.X509 = slices.DeleteFunc(slices.Clone(b.X509), func(der []byte) bool {
		return slices.ContainsFunc(b.FromSPIRE.X509, func(theirs []byte) bool { return bytes.Equal(theirs, der) })
	})
	maps.DeleteFunc(out.JWT, func(kid string, _ []byte) bool { return b.FromSPIRE.JWT[kid] != nil })
	return &out
}

// Organization is in the subject of every CA certificate that Countersign makes.
const Organization = "Countersign"

// NamedAsOurs reports whether a CA certificate has the subject of Countersign's. Anyone can choose that subject, but a
// migration never takes such a root from SPIRE. So within a bundle that a cluster published, it is not SPIRE's.
func NamedAsOurs(root *x509.Certificate) bool {
	return slices.Contains(root.Subject.Organization, Organization)
}

// OwnRootsKey is the metadata key by which a caller of FetchX509SVID asks for the bundle without SPIRE's roots, in
// order to verify members. An earlier agent ignores the key, and has no such roots. SPIRE's agent ignores it too: see
// CheckNotFromSPIRE.
const OwnRootsKey = "countersign-own-roots"

// CheckNotFromSPIRE refuses, as a caller's own SVID, one that no member issued. Members would refuse it too, but the
// caller must not verify them by the bundle that came with it.
func CheckNotFromSPIRE(leaf *x509.Certificate) error {
	if slices.Contains(leaf.Issuer.Organization, Organization) {
		return nil
	}
	return fmt.Errorf("%w: the SVID was issued by %q, not by Countersign. If it came from SPIRE, get an SVID from "+
		"this cluster instead",
		ErrUnauthenticated, leaf.Issuer.String())
}
