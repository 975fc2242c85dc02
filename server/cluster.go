package server

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/rpc"
)

// Cluster is what the member knows of the CA cluster's inner life, as functions, because this package must not
// know how the members agree. Those with an error must wrap identity.ErrUnavailable when there is no leader to decide,
// and identity.ErrPrecondition for what the leader refuses.
type Cluster struct {
	// Staleness is the time since a leader was last heard: 0 on the leader, very large if none was since the start.
	Staleness func() time.Duration
	// Members are the current members and what each is.
	Members func() []MemberStatus
	// Health asks every member how it stands. It must work without a leader, and take a few seconds at the most.
	Health func(ctx context.Context) ([]MemberHealth, error)
	// AddMember admits a member. It must not wait for the new member: that one knows nothing before it has the answer.
	// One that is there already with that address is left as it is.
	AddMember func(ctx context.Context, id, address string) error
	// RemoveMember takes a member out of those that agree.
	RemoveMember func(ctx context.Context, id string) error
	// TransferLeader makes another member lead, the named one or, for "", any; it returns once that one does.
	TransferLeader func(ctx context.Context, id string) error
	// ReadBarrier returns once this member's State has every write that was acknowledged anywhere before the call.
	ReadBarrier func(ctx context.Context) error
	// Removed is closed when this member has learnt that it is a member no longer; nil: never.
	Removed <-chan struct{}
	// Refused says which members refuse this one's certificate, and what to do; empty: none. nil: that is not known.
	Refused func() string
}

// MemberStatus is one member as the cluster's inner life sees it.
type MemberStatus struct {
	ID, Address   string
	Voter, Leader bool
}

// MemberHealth is what a member answered when it was asked how it stands.
type MemberHealth struct {
	MemberStatus
	Reachable bool
	Problem   string // why not
	// LastContact is how long ago the member heard the leader; of the leader 0.
	LastContact time.Duration
	// Applied and Commit are how far its state, and the log that it knows to be agreed on, reach.
	Applied, Commit uint64
	Info            []byte // see MemberInfo; empty: of a version that tells nothing of itself
}

// MemberInfo is what a member tells the others of itself.
type MemberInfo struct {
	Version           string    `json:"version"`
	Level             uint32    `json:"level"` // the highest that it knows
	StartedAt         time.Time `json:"started_at,omitzero"`
	DiskFree          uint64    `json:"disk_free,omitempty"` // bytes, where its data is
	DiskTotal         uint64    `json:"disk_total,omitempty"`
	Issuing           bool      `json:"issuing"`
	NotIssuingBecause string    `json:"not_issuing_because,omitempty"`
	KEK               string    `json:"kek,omitempty"`         // the URI of its key-encryption key
	KEKTrouble        string    `json:"kek_trouble,omitempty"` // why it could not start again, for want of that key
	SealTerms         []uint32  `json:"seal_terms,omitempty"`
	Now               time.Time `json:"now,omitzero"`            // by its clock, as it tells this
	BackupEvery       int64     `json:"backup_every,omitempty"`  // seconds between its scheduled backups; 0: it makes none
	BackupAt          time.Time `json:"backup_at,omitzero"`      // of the newest; zero: none
	Admins            string    `json:"admins,omitempty"`        // see AdminsHash
	MaxStaleness      int64     `json:"max_staleness,omitempty"` // seconds; 0: of a version that does not tell
	Key               []byte    `json:"key,omitempty"`           // the public half of its lasting key, PKIX DER
	// Keys are the lasting keys of all members as it knows them, by name: for one that was away while others joined.
	Keys map[string][]byte `json:"keys,omitempty"`
	Kube []KubeTrouble     `json:"kube,omitempty"` // see KubeTroubles
	Home []string          `json:"home,omitempty"` // see HomeTroubles
}

const (
	// maxInfo bounds an encoded MemberInfo.
	maxInfo = 4 << 10
	// maxInfoText and maxInfoTerms bound its parts, so that it stays below: JSON makes six bytes of some characters.
	maxInfoText     = rpc.MaxText
	maxInfoTerms    = 128
	maxInfoTroubles = 8
	// mostStaleness is the longest max_staleness that a configuration may have.
	mostStaleness = 7 * 24 * time.Hour
)

// Marshal encodes what a member tells, in 4 KiB at the most: long texts are cut, and of many terms the oldest left out.
func (i MemberInfo) Marshal() ([]byte, error) {
	i.bound()
	raw, err := json.Marshal(i)
	if err != nil {
		return nil, fmt.Errorf("encoding what this member tells of itself: %w", err)
	}
	if len(raw) <= maxInfo {
		return raw, nil
	}
	switch { // what is told of kube clusters can be read at the member itself, too
	case len(i.Kube) > 0:
		i.Kube = i.Kube[:len(i.Kube)-1]
	case len(i.Home) > 0:
		i.Home = i.Home[:len(i.Home)-1]
	case i.Keys != nil:
		i.Keys = nil
	default:
		return raw, nil
	}
	return i.Marshal()
}

// ParseMemberInfo reads what another member tells. What it does not know, a newer version's, it ignores; of a member that
// tells nothing, one of an older version, it knows that its level is 1.
func ParseMemberInfo(raw []byte) (MemberInfo, error) {
	i := MemberInfo{Level: 1}
	if len(raw) == 0 {
		return i, nil
	}
	if len(raw) > maxInfo {
		return i, fmt.Errorf("%w: a member tells %d bytes of itself: at the most %d", identity.ErrInvalid, len(raw), maxInfo)
	}
	if err := json.Unmarshal(raw, &i); err != nil {
		return MemberInfo{Level: 1}, fmt.Errorf("%w: reading what a member tells of itself: %v", identity.ErrInvalid, err)
	}
	i.Level = max(i.Level, 1)
	i.bound()
	return i, nil
}

func (i *MemberInfo) bound() {
	i.Version, i.NotIssuingBecause, i.KEK = infoText(i.Version), infoText(i.NotIssuingBecause), infoText(i.KEK)
	i.KEKTrouble = infoText(i.KEKTrouble)
	i.SealTerms = i.SealTerms[max(0, len(i.SealTerms)-maxInfoTerms):]
	if len(i.Admins) > adminsHashBytes {
		i.Admins = ""
	}
	if len(i.Key) > maxInfoText {
		i.Key = nil
	}
	i.Kube = append([]KubeTrouble(nil), i.Kube[:min(len(i.Kube), maxInfoTroubles)]...) // a copy: the caller's texts stay whole
	i.Home = append([]string(nil), i.Home[:min(len(i.Home), maxInfoTroubles)]...)
	for n := range i.Kube {
		i.Kube[n].Cluster, i.Kube[n].What = infoText(i.Kube[n].Cluster), infoText(i.Kube[n].What)
	}
	for n := range i.Home {
		i.Home[n] = infoText(i.Home[n])
	}
	i.BackupEvery = min(max(i.BackupEvery, 0), int64(10*365*24*time.Hour/time.Second))
	i.MaxStaleness = min(max(i.MaxStaleness, 0), int64(mostStaleness/time.Second))
}

// infoText makes a text safe for a terminal.
func infoText(s string) string { return rpc.ShortText(s) }

// PeerMember is the name of the member at the other end of a connection: of one that came through a Listener, or was dialled
// with MemberTLS. It is empty if that is no member of the trust domain.
func PeerMember(td spiffeid.TrustDomain, c net.Conn) string {
	var id spiffeid.ID
	switch c := c.(type) {
	case interface{ PeerID() spiffeid.ID }: // a Listener accepted it
		id = c.PeerID()
	case *tls.Conn:
		certs := c.ConnectionState().PeerCertificates
		if len(certs) == 0 {
			return ""
		}
		var err error
		if id, err = x509svid.IDFromCert(certs[0]); err != nil {
			return ""
		}
	case interface{ NetConn() net.Conn }: // what wraps one of those
		return PeerMember(td, c.NetConn())
	}
	return memberName(td, id)
}

// memberName is the name of the member with this ID; empty if it is no member's of the trust domain.
func memberName(td spiffeid.TrustDomain, id spiffeid.ID) string {
	if id.TrustDomain() != td || identity.RoleOf(id) != identity.RoleMember {
		return ""
	}
	name := id.Path()[strings.LastIndexByte(id.Path(), '/')+1:]
	if m, err := identity.MemberID(td, name); err != nil || m != id {
		return ""
	}
	return name
}
