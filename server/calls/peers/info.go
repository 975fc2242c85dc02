package peers

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// MemberInfo is what a member reports about itself to the others.
type MemberInfo struct {
	Version           string    `json:"version"`
	Level             uint32    `json:"level"` // the highest that it knows
	StartedAt         time.Time `json:"started_at,omitzero"`
	DiskFree          uint64    `json:"disk_free,omitempty"` // bytes, where its data is
	DiskTotal         uint64    `json:"disk_total,omitempty"`
	Issuing           bool      `json:"issuing"`
	NotIssuingBecause string    `json:"not_issuing_because,omitempty"`
	KEK               string    `json:"kek,omitempty"`         // the URI of its seal key
	KEKTrouble        string    `json:"kek_trouble,omitempty"` // why that key would keep it from restarting
	SealTerms         []uint32  `json:"seal_terms,omitempty"`
	Now               time.Time `json:"now,omitzero"` // by its clock, at the time of the report
	// seconds between its scheduled backups; 0: it makes none
	BackupEvery int64     `json:"backup_every,omitempty"`
	BackupAt    time.Time `json:"backup_at,omitzero"` // of the newest; zero: none
	// revision of its newest backup, scheduled or requested; 0: none, or its version does not report it
	BackupRevision uint64 `json:"backup_revision,omitempty"`
	Admins         string `json:"admins,omitempty"`        // see AdminsHash
	MaxStaleness   int64  `json:"max_staleness,omitempty"` // seconds; 0: its version does not report it
	Key            []byte `json:"key,omitempty"`           // the public half of its lasting key, PKIX DER
	// UpgradedAt is when this version first ran on the member's data, or ran again after another one.
	UpgradedAt time.Time `json:"upgraded_at,omitzero"`
	// HoldsLevelSince is UpgradedAt if the member has cluster.hold_level, and otherwise zero.
	HoldsLevelSince time.Time `json:"holds_level_since,omitzero"`
	// BackupKeyInData says whether the key of its backups is a file in its data_dir; nil: its version does not say.
	BackupKeyInData *bool `json:"backup_key_in_data,omitempty"`
	// BackupKeyFile says that its backup.key names a file that it could do without. BackupsUseSealFile says that its
	// backups are encrypted with a seal key in a file, for lack of any other key.
	BackupKeyFile      bool `json:"backup_key_file,omitempty"`
	BackupsUseSealFile bool `json:"backups_use_seal_file,omitempty"`
	// SealKeyInData says whether its seal key is a file in its data_dir; nil: its version does not say.
	SealKeyInData *bool `json:"seal_key_in_data,omitempty"`
	// Settings holds those that all members should share, by their names in server.yaml, unless they have their default
	// value; nil: its version does not say. It always has the lifetimes, such as x509_ttl.
	Settings map[string]string `json:"settings,omitzero"`
	// Keys are the lasting keys of all members, by name. A member that was away while others joined needs them.
	Keys map[string][]byte `json:"keys,omitempty"`
	Kube []KubeTrouble     `json:"kube,omitempty"` // see KubeTroubles
	Home []string          `json:"home,omitempty"` // see Troubles
	// Sidecars says whether a pod without an agent is connected to it.
	Sidecars bool `json:"sidecars,omitempty"`
	// SidecarClusters are the kube clusters of those pods, as far as they fit.
	SidecarClusters []string `json:"sidecar_clusters,omitempty"`
	// Disputed says from which members its state differs, while no state has a majority.
	Disputed    string      `json:"disputed,omitempty"`
	SavedCopies []SavedCopy `json:"saved_copies,omitempty"`
	// IssuerRenamed says that its issuer's common name cannot be read as a host name. Every member sets it, because
	// the previous release reports a member without it as too old.
	IssuerRenamed bool `json:"issuer_renamed,omitempty"`
}

// SavedCopy describes the copy that a member made of its diverged state before it rebuilt.
type SavedCopy struct {
	Path    string `json:"path"`
	Summary string `json:"summary"`
	Urgent  bool   `json:"urgent,omitempty"` // it may hold a ban, revocation or key that the cluster lacks
}

const (
	// maxInfo bounds an encoded MemberInfo.
	maxInfo = 4 << 10
	// maxInfoText and maxInfoTerms bound the fields so that the whole fits, although JSON needs six bytes for some
	// characters.
	maxInfoText     = rpc.MaxText
	maxInfoTerms    = 128
	maxInfoTroubles = 8
	// mostStaleness is the longest max_staleness that a configuration may have.
	mostStaleness = 7 * 24 * time.Hour
)

// Marshal encodes the info in at most 4 KiB. It truncates long texts and omits the oldest terms.
func (i MemberInfo) Marshal() ([]byte, error) {
	i.bound()
	raw, err := json.Marshal(i)
	if err != nil {
		return nil, fmt.Errorf("encoding this member's status: %w", err)
	}
	if len(raw) <= maxInfo {
		return raw, nil
	}
	switch { // an operator can also read the kube troubles at the member itself
	case len(i.SidecarClusters) > 0:
		i.SidecarClusters = i.SidecarClusters[:len(i.SidecarClusters)/2]
	case len(i.Kube) > 0:
		i.Kube = i.Kube[:len(i.Kube)-1]
	case len(i.Home) > 0:
		i.Home = i.Home[:len(i.Home)-1]
	case i.Keys != nil:
		i.Keys = nil
	case i.Settings != nil:
		i.Settings = nil
	case len(i.SavedCopies) > 0:
		i.SavedCopies = i.SavedCopies[1:]
	default:
		return raw, nil
	}
	return i.Marshal()
}

// ParseMemberInfo decodes another member's info and ignores the fields of newer versions. Without an info it assumes
// level 1, so that the cluster's level does not rise.
func ParseMemberInfo(raw []byte) (MemberInfo, error) {
	i := MemberInfo{Level: 1}
	if len(raw) == 0 {
		return i, nil
	}
	if len(raw) > maxInfo {
		return i, fmt.Errorf("%w: a member's status is too large (%d bytes, the limit is %d). This is probably a bug "+
			"in Countersign",
			identity.ErrInvalid, len(raw), maxInfo)
	}
	if err := json.Unmarshal(raw, &i); err != nil {
		return MemberInfo{Level: 1}, fmt.Errorf("%w: reading a member's status: %v",
			identity.ErrInvalid, err)
	}
	i.Level = max(i.Level, 1)
	i.bound()
	return i, nil
}

func (i *MemberInfo) bound() {
	i.Version, i.NotIssuingBecause, i.KEK =
		rpc.ShortText(i.Version), rpc.ShortText(i.NotIssuingBecause), rpc.ShortText(i.KEK)
	i.KEKTrouble = rpc.ShortText(i.KEKTrouble)
	i.Disputed = rpc.ShortText(i.Disputed)
	i.SavedCopies = append([]SavedCopy(nil), i.SavedCopies[:min(len(i.SavedCopies), maxInfoTroubles)]...)
	for n, c := range i.SavedCopies {
		i.SavedCopies[n].Path, i.SavedCopies[n].Summary = rpc.ShortText(c.Path), rpc.ShortText(c.Summary)
	}
	i.SealTerms = i.SealTerms[max(0, len(i.SealTerms)-maxInfoTerms):]
	if len(i.Admins) > adminsHashBytes {
		i.Admins = ""
	}
	if len(i.Key) > maxInfoText {
		i.Key = nil
	}
	// a copy: the caller's texts stay whole
	i.Kube = append([]KubeTrouble(nil), i.Kube[:min(len(i.Kube), maxInfoTroubles)]...)
	i.Home = append([]string(nil), i.Home[:min(len(i.Home), maxInfoTroubles)]...)
	for n := range i.Kube {
		i.Kube[n].Cluster, i.Kube[n].What = rpc.ShortText(i.Kube[n].Cluster), rpc.ShortText(i.Kube[n].What)
	}
	for n := range i.Home {
		i.Home[n] = rpc.ShortText(i.Home[n])
	}
	i.BackupEvery = min(max(i.BackupEvery, 0), int64(10*365*24*time.Hour/time.Second))
	i.MaxStaleness = min(max(i.MaxStaleness, 0), int64(mostStaleness/time.Second))
}

// KubeTrouble is a member's problem with a registered kube cluster.
type KubeTrouble struct {
	Cluster string `json:"cluster"`
	What    string `json:"what"`
	Partly  bool   `json:"partly,omitempty"` // tokens of its pods are accepted all the same
}

func (t KubeTrouble) String() string {
	if t.Partly {
		return fmt.Sprintf("Kubernetes cluster %s: %s", t.Cluster, t.What)
	}
	return fmt.Sprintf("this member cannot issue new SVIDs to pods in Kubernetes cluster %s: %s", t.Cluster, t.What)
}

// InfosOf decodes the infos of the members that answered.
func InfosOf(all []MemberHealth) map[string]MemberInfo {
	out := map[string]MemberInfo{}
	for _, h := range all {
		if info, err := ParseMemberInfo(h.Info); err == nil && h.Reachable && len(h.Info) > 0 {
			out[h.ID] = info
		}
	}
	return out
}

// adminsHashBytes is how long an AdminsHash is.
const adminsHashBytes = 32

// AdminsHash lets members compare their configured admins without revealing them. It is empty if there are none.
func AdminsHash(roles map[spiffeid.ID]identity.AdminRole) string {
	if len(roles) == 0 {
		return ""
	}
	var all []string
	for id, role := range roles {
		all = append(all, id.String()+" "+string(role)+"\n")
	}
	slices.Sort(all)
	sum := sha256.Sum256([]byte(strings.Join(all, "")))
	return hex.EncodeToString(sum[:adminsHashBytes/2])
}
