// Package datadir owns a member's data folder: its lock, its small files, its keys, and restoring or recovering it.
package datadir

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/firststart"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store/seal"
)

// Dir is a member's folder:
//
//	lock              one process at a time
//	member.json       whose folder this is; written last, so that a crash before it starts over
//	first-start.json  whether a member without data may create a CA: see package firststart
//	kek               the seal key, unless seal.key names another
//	keyring           the data keys, wrapped under it
//	member.key        its lasting key, sealed under a data key: see memberkey.go
//	authorities.json  whom to trust, as the state last said: see known.go
//	issued.json       until when what this member signed lasts, by authority
//	acme.journal      who holds the ACME certificates that this member signed
//	applied           how far the log was applied, which reveals a raft/ that is older than the rest
//	clock.json        the time when this member ran last
//	compromised.json  the keys that this member has seen revoked as compromised
//	revocations.json  the revocations of SVIDs that it has seen, until they expire
//	backup.json       a revision of the present history that a backup includes
//	own-backups.json  the backups that were made from this folder, which are the only ones that the member deletes
//	backup-key.sealed the cluster's backup key, wrapped under the seal key
//	left              the member left its cluster: the rest is forgotten at the next start, see left.go
//	raft/, state/     the log and the state
//
// docs/dev/FORMATS.md says how each format may change.
type Dir struct {
	TrustDomain spiffeid.TrustDomain
	Keyring     *seal.Keyring // the data keys
	DataKeys    *DataKeys     // changes Keyring together with its file
	MemberKey   *MemberKey    // may be nil before OpenMemberKey
	Vault       *vault.Client // the client of seal.vault, or nil
	// StartCommand is how the operator starts this member, for the steps that Restore returns. It may be empty.
	StartCommand string
	// KeysOf is the configuration whose keys decrypt the backup in Restore. If it is nil, the restored member's do.
	KeysOf *config.Server

	path    string
	member  memberFile
	lock    io.Closer
	waiting func(error) // see Options
	// claimed is set once no other cluster can have been begun in this one's place, see memberFile.Unclaimed.
	claimed atomic.Bool
}

// memberFile is member.json.
type memberFile struct {
	Version     int    `json:"version"`
	TrustDomain string `json:"trust_domain"`
	Name        string `json:"name"`
	Bootstrap   bool   `json:"bootstrap"` // this member began the cluster
	// Unclaimed is described at Dir.Unclaimed.
	Unclaimed bool `json:"unclaimed,omitempty"`
}

const maxStateFile = 4 << 20

// Options configures Open.
type Options struct {
	// Origin finds a cluster for an empty folder. It may read d.MemberKey and call d.SaveKnown, d.Restore and
	// d.DiscardRestore. Open does not call it before the seal key has been seen to work.
	Origin func(ctx context.Context, d *Dir) (Origin, error)
	// Unattended is for the pods of a StatefulSet, whose folders no operator cleans up. Open then removes the data of
	// a member that has left, the remains of an interrupted restore, and the file kek once another key replaces it.
	Unattended bool
	// Waiting, if set, makes Open wait while the service that holds the seal key is unavailable. It is called
	// with the reason after each such attempt, and with nil when the wait is over.
	Waiting func(error)
}

// Origin says how a member with an empty folder got its cluster.
type Origin struct {
	Keyring   *seal.Keyring // the cluster's data keys
	Bootstrap bool          // the member starts a new cluster
	Unclaimed bool          // see Dir.Unclaimed
	Restored  bool          // Dir.Restore has filled the folder, and the other fields are unused
}

// At returns the configuration's data folder without opening it, for Restore and Recover.
func At(c *config.Server) (*Dir, error) {
	td, err := spiffeid.TrustDomainFromString(c.TrustDomain)
	if err != nil {
		return nil, fmt.Errorf("%w: trust_domain: %v", identity.ErrInvalid, err)
	}
	return &Dir{path: c.DataDir, TrustDomain: td}, nil
}

// Open locks the configuration's data folder, initializes it if it is empty, and opens its keyring.
func Open(ctx context.Context, c *config.Server, o Options) (_ *Dir, err error) {
	d, err := At(c)
	if err != nil {
		return nil, err
	}
	d.waiting = o.Waiting
	if err := dryrun.PrivateDir(ctx, c.DataDir); err != nil {
		return nil, fmt.Errorf("opening data_dir: %w", err)
	}
	if d.lock, err = dryrun.Lock(ctx, d.File("lock")); err != nil {
		return nil, fmt.Errorf("opening data_dir: %w", err)
	}
	defer func() {
		if err != nil {
			d.Close()
		}
	}()
	if o.Unattended {
		if err = d.clearIfLeft(ctx); err != nil {
			return nil, err
		}
	}
	var kek seal.KEK
	var old []seal.KEK
	if err = d.waitForKEK(ctx, func() error { kek, old, err = d.openKEKs(ctx, c); return err }); err != nil {
		return nil, err
	}
	raw, err := durable.ReadPrivateFile(d.File("member.json"), maxStateFile)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		err = d.initialize(ctx, c, o, kek)
	case err == nil:
		err = d.loadMember(raw, c)
	}
	if err == nil {
		err = d.waitForKEK(ctx, func() error { return d.openKeyring(ctx, c, o.Unattended, kek, old) })
	}
	if dryrun.Active(ctx) { // initialize and openKeyring end every dry run with a fault or with dryrun.ErrStopped
		return nil, dryrun.StoredDataError{Err: err}
	}
	if err != nil {
		return nil, err
	}
	// The note goes after member.json is written, so that a first start that was interrupted can be repeated.
	if err := firststart.Spend(d.path); err != nil {
		return nil, err
	}
	d.claimed.Store(!d.member.Unclaimed)
	return d, nil
}

// File returns the path of a file in the folder.
func (d *Dir) File(name string) string { return filepath.Join(d.path, name) }

// loadMember parses member.json and refuses a folder that belongs to another member.
func (d *Dir) loadMember(raw []byte, c *config.Server) error {
	err := durable.DecodeJSON(raw, &d.member, 1, durable.Strict)
	if errors.Is(err, durable.ErrNewer) {
		return fmt.Errorf("%w: %s: %w", identity.ErrInvalid, d.File("member.json"), err)
	}
	if err != nil {
		return fmt.Errorf("%w: %s is damaged (%v). Restore the file from a copy of this data directory",
			identity.ErrInvalid, d.File("member.json"), err)
	}
	m := d.member
	switch {
	case m.TrustDomain != c.TrustDomain:
		return fmt.Errorf("%w: data_dir %s belongs to trust domain %q, not %q, according to its member.json. Correct "+
			"data_dir or trust_domain in the configuration",
			identity.ErrPrecondition, d.path, m.TrustDomain, c.TrustDomain)
	case m.Name != c.Name:
		return fmt.Errorf(
			"%w: data_dir %s belongs to member %q, not %q, according to its member.json. Correct data_dir or name in "+
				"the configuration",
			identity.ErrPrecondition, d.path, m.Name, c.Name)
	}
	return d.checkLog()
}

// checkLog refuses a folder whose log is gone: raft would take the member for a new one, which forgets what it
// acknowledged and whom it gave its vote, or begins the cluster once more.
func (d *Dir) checkLog() error {
	path := filepath.Join(d.File("raft"), "log.db")
	info, err := os.Stat(path)
	if err == nil && info.Size() > 0 || err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	ran := d.member.Bootstrap && (exists(d.File("authorities.json")) || exists(d.File(damagedAuthorities))) ||
		exists(filepath.Join(d.File("raft"), "peers.json")) || exists(d.File("clock.json")) || exists(d.File("applied"))
	if names, err := os.ReadDir(filepath.Join(d.File("raft"), "snapshots")); err == nil && len(names) > 0 {
		ran = true
	}
	if !ran {
		return nil
	}
	return fmt.Errorf("%w: the Raft log %s is missing or empty. Remove this member from the cluster and join it "+
		"again with an empty data directory (docs/operate/rebuild.md). If the others have no "+
		"quorum, first see \"countersign cluster recover --help\". If this is the only member, restore a backup "+
		"(docs/operate/restore.md)",
		identity.ErrInvalid, path)
}

// MarkStarted records outside raft/ that the member has a log, so that checkLog notices the loss of that whole folder.
func (d *Dir) MarkStarted() error {
	if exists(d.File("clock.json")) {
		return nil
	}
	return d.SaveTime(time.Time{})
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// initialize fills an empty folder. It writes each file atomically and member.json last. After a crash a bootstrap
// starts over, and a join needs a new token, because its own is spent.
func (d *Dir) initialize(ctx context.Context, c *config.Server, o Options, kek seal.KEK) error {
	if o.Unattended { // nobody else restores into a pod
		if dryrun.Active(ctx) {
			return dryrun.ErrStopped
		}
		if err := d.DiscardRestore(); err != nil {
			return err
		}
	}
	if _, err := os.Stat(d.File(restoringFile)); err == nil {
		return fmt.Errorf(
			"%w: a restore into %s was interrupted. Repeat the restore: `countersign backup restore FILE`. To start "+
				"without the backup instead, move the directory away. Do not delete it, because it may contain the "+
				"key that decrypts your backups",
			identity.ErrPrecondition, d.path)
	}
	for _, name := range []string{"raft", "state"} {
		if _, err := os.Stat(d.File(name)); err == nil {
			return fmt.Errorf("%w: the data directory is incomplete, because %s exists but member.json does not. "+
				"Restore the directory from a copy. To start without its data instead, move the directory away "+
				"(docs/operate/rebuild.md)",
				identity.ErrPrecondition, d.File(name))
		}
	}
	if dryrun.Active(ctx) {
		return dryrun.ErrStopped
	}
	// An interrupted join, or a folder that was not emptied completely, may have left files of another cluster.
	for _, name := range []string{"authorities.json", "keyring", "applied"} {
		if err := os.Remove(d.File(name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("removing files left by an earlier start: %w", err)
		}
	}
	// A join token works only once, so the key is tested before the token is spent.
	if err := d.waitForKEK(ctx, func() error { return sealkey.Try(ctx, kek, c.TrustDomain) }); err != nil {
		return fmt.Errorf("%w: seal.key: %w", identity.ErrPrecondition, err)
	}
	d.member = memberFile{Version: 1, TrustDomain: c.TrustDomain, Name: c.Name}
	if err := d.makeMemberKey(); err != nil { // the admitting member records it
		return err
	}
	origin, err := o.Origin(ctx, d)
	if err != nil {
		return err
	}
	if origin.Restored {
		d.MemberKey = nil // OpenMemberKey makes one under the restored keyring
		raw, err := durable.ReadPrivateFile(d.File("member.json"), maxStateFile)
		if err != nil {
			return err
		}
		return d.loadMember(raw, c)
	}
	keyring := origin.Keyring
	d.member.Bootstrap, d.member.Unclaimed = origin.Bootstrap, origin.Unclaimed
	if err := d.waitForKEK(ctx, func() error {
		return seal.SaveKeyring(ctx, d.File("keyring"), kek, d.TrustDomain, keyring)
	}); err != nil {
		return fmt.Errorf("saving the keyring: %w", err)
	}
	if err := d.saveMemberKey(keyring); err != nil {
		return err
	}
	if err := d.SaveIssued(map[string]time.Time{}); err != nil { // it has signed nothing, and knows it
		return err
	}
	if err := d.SaveOwnBackups(backups.Owned{}); err != nil {
		return err
	}
	return d.saveMember(d.member)
}

func (d *Dir) saveMember(f memberFile) error {
	if err := durable.WriteJSON(d.File("member.json"), f, 0o600); err != nil {
		return fmt.Errorf("saving member.json: %w", err)
	}
	return nil
}

// Bootstrapped reports whether this member started the cluster.
func (d *Dir) Bootstrapped() bool { return d.member.Bootstrap }

// CreatedCA is Bootstrapped for a data directory that a member may be using.
func CreatedCA(c *config.Server) (bool, error) {
	d, err := At(c)
	if err != nil {
		return false, err
	}
	raw, err := input.ReadFile(d.File("member.json"), 1<<20)
	if err == nil {
		err = d.loadMember(raw, c)
	}
	return d.Bootstrapped(), err
}

// Unclaimed reports whether this member started a cluster as a pod of a StatefulSet and does not know yet that no
// other cluster was started in its place. Such a member serves nobody.
func (d *Dir) Unclaimed() bool { return !d.claimed.Load() }

// Claim records that no other cluster was started in this one's place. After an earlier crash the member checks again.
func (d *Dir) Claim() error {
	f := d.member
	f.Unclaimed = false
	if err := d.saveMember(f); err != nil {
		return err
	}
	d.claimed.Store(true)
	return nil
}

// Close releases the folder.
func (d *Dir) Close() error {
	if d.Vault != nil {
		_ = d.Vault.Close()
	}
	return d.lock.Close()
}
