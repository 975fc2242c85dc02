package datadir

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/firststart"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/featurelevel"
	"countersign.io/countersign/store/seal"
)

// restoringFile marks a restore in progress. It is written first, and removed after member.json is written. A folder
// with this mark and no member.json holds an interrupted restore.
const restoringFile = "restoring"

// Restored describes a finished restore and the operator's next steps.
type Restored struct {
	Member  string               `json:"member"`
	DataDir string               `json:"data_dir"`
	Backup  backups.Report       `json:"backup"`
	State   *backups.StateReport `json:"state"` // as restored
	Next    []string             `json:"next"`
	Trusted []string             `json:"trusted_authorities"` // kind and ID of each
}

// restoreRevision returns a revision above any that the cluster or an earlier restore can have reached. Revisions grow
// by one per write, and this value by a million per second.
func restoreRevision(of uint64, now time.Time) uint64 {
	return max(of+1<<32, uint64(now.Unix())<<20)
}

// Restore makes a member's data folder from a backup. It reads the file twice: to verify it, and to write the folder.
// Writing a sibling folder and renaming it would need one pass, but cannot replace a mount point, and needs twice the
// room after an attempt with a damaged file. The second pass authenticates every byte again, so a file that changes in
// between is detected, and leaves a folder on which no member starts.
func (d *Dir) Restore(
	ctx context.Context, c *config.Server, path string, now time.Time, p backups.Progress,
) (*Restored, error) {
	f, err := backups.Open(ctx, c.Backup, path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	h, err := backups.ReadHeader(f)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if h.TrustDomain != d.TrustDomain.Name() {
		return nil, fmt.Errorf("%w: the backup %s belongs to trust domain %q, but the configuration is for %q. Use a "+
			"backup of this trust domain, or correct trust_domain",
			identity.ErrPrecondition, path, h.TrustDomain, d.TrustDomain.Name())
	}
	if h.Level > store.Level {
		return nil, fmt.Errorf("%w: the backup %s needs feature level %d, but this release only supports up to %d. "+
			"Use release %s, which made the backup, or a newer one",
			identity.ErrPrecondition, path, h.Level, store.Level, h.Version)
	}
	if err := d.checkEmpty(); err != nil {
		return nil, err
	}
	if err := new(distrust.List).Load(d.File(distrust.FileName)); err != nil {
		return nil, err
	}
	if _, err := d.LoadRevocations(); err != nil {
		return nil, err
	}
	rescue := kubernetesRescue(h, now)
	var keySteps []string
	noteKey := func(key *secret.Sealed, r *seal.Keyring) {
		keySteps = append(keySteps, d.kubernetesSteps(key, r, rescue)...)
	}
	sum, authorities, err := backups.VerifyKeys(ctx, cmp.Or(d.KeysOf, c), f, d.TrustDomain, p, noteKey)
	if err == nil {
		err = backups.CheckRestorable(sum.Authorities)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	res := &Restored{
		Member: c.Name, DataDir: c.DataDir,
		Backup: backups.Report{File: path, Header: h, State: backups.ReportState(sum)},
	}
	out, err := d.writeRestored(ctx, c, p, f, sum, h.CreatedAt, now)
	if err != nil {
		return nil, fmt.Errorf("restoring %s into %s: %w", path, c.DataDir, err)
	}
	res.State = backups.ReportState(out)
	res.Next = append(nextSteps(sum, h, cmp.Or(d.StartCommand, "countersign server run")), keySteps...)
	if sum.KubeClusters > 0 || len(keySteps) > 0 { // the backup cannot know the transit keys that came after it
		res.Next = append(res.Next, "If Kubernetes began to use a transit key after this backup, create that key "+
			"again. In that case, "+rescue)
	}
	res.Next = append(res.Next, BackupKeyStep(c, sum.BackupKey))

	revoke := []string{"If you revoked an authority as compromised after this backup, revoke it again immediately."}
	for _, a := range authorities {
		if a.State.Vouched() {
			res.Trusted = append(res.Trusted, string(a.Kind)+" "+a.ID)
			revoke = append(revoke, fmt.Sprintf("The %s authority %s (%s) is trusted again. If you had revoked it, "+
				"run: `%s`", a.Kind, a.ID, a.State, distrust.Advice(a)))
		}
		if a.State == identity.AuthorityActive && len(a.Roots) > 0 {
			res.Next = append(res.Next, "If a rotation revoked x509 authority "+a.ID+" after this backup, agents "+
				"will reject the members until you rotate again: `countersign bundle rotate --kind x509 "+
				"--ack-deadline 10s --use-deadline 10s`")
		}
	}
	res.Next = append(res.Next, strings.Join(revoke, " "))
	return res, nil
}

// checkEmpty refuses a folder that holds anything but the keys, the lock, the note about the first start, the lists of
// compromised keys and of revocations, and the remains of an interrupted restore.
func (d *Dir) checkEmpty() error {
	list, err := os.ReadDir(d.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("%w: data_dir: %w", identity.ErrPrecondition, err)
	}
	var names []string
	for _, e := range list {
		names = append(names, e.Name())
	}
	if slices.Contains(names, restoringFile) && !slices.Contains(names, "member.json") {
		return nil
	}
	names = slices.DeleteFunc(names, func(n string) bool {
		return n == "kek" || n == "lock" || n == "lost+found" || n == distrust.FileName || n == revocation.FileName ||
			n == firststart.FileName || n == sealkey.BackupKeyFile
	})
	if len(names) > 0 {
		return fmt.Errorf("%w: cannot restore, because data_dir %s is not empty (%s). Use another directory, or move "+
			"everything away except %s, %s and the key files kek and %s. The restore uses those files if they exist",
			identity.ErrPrecondition, d.path, strings.Join(names[:min(len(names), 5)], ", "),
			distrust.FileName, revocation.FileName, sealkey.BackupKeyFile)
	}
	return nil
}

// writeRestored writes the folder. A crash before restoringFile is written changes nothing. After that no member starts
// on the folder until member.json completes it, and another restore first removes the remains.
func (d *Dir) writeRestored(
	ctx context.Context, c *config.Server, p backups.Progress, f io.ReadSeeker, sum store.Summary, made, now time.Time,
) (_ store.Summary, err error) {
	if d.lock == nil { // a starting member holds the lock already
		if err := durable.PrivateDir(d.path); err != nil {
			return store.Summary{}, err
		}
		lock, err := durable.Lock(d.File("lock"))
		if err != nil {
			return store.Summary{}, err
		}
		defer lock.Close()
	}
	if err := d.checkEmpty(); err != nil { // the first check ran without the lock
		return store.Summary{}, err
	}
	kek, closeKEK, err := sealkey.Open(ctx, c)
	if err != nil {
		return store.Summary{}, err
	}
	defer closeKEK()
	if err := durable.WriteFile(d.File(restoringFile),
		[]byte("A restore of a backup was begun here and has not ended.\n"), 0o600); err != nil {
		return store.Summary{}, err
	}
	if err := d.removeRestored(); err != nil {
		return store.Summary{}, err
	}
	out, keyring, err := d.restoreState(ctx, c, p, f, sum, now)
	if err != nil {
		return store.Summary{}, err
	}
	if err := seal.SaveKeyring(ctx, d.File("keyring"), kek, d.TrustDomain, keyring); err != nil {
		return store.Summary{}, err
	}
	// The clock decides which records have expired. This machine may be new, so its clock is not trusted yet.
	if err := d.SaveTime(made); err != nil {
		return store.Summary{}, err
	}
	if err := d.SaveOwnBackups(backups.Owned{}); err != nil {
		return store.Summary{}, err
	}
	// Without authorities.json the member has no certificate until it has its state; it needs none before, being alone.
	// And it is no bootstrap: should raft/ be lost, it must not begin another cluster under this one's name.
	if err := d.saveMember(memberFile{Version: 1, TrustDomain: c.TrustDomain, Name: c.Name}); err != nil {
		return store.Summary{}, err
	}
	return out, errors.Join(os.Remove(d.File(restoringFile)), firststart.Spend(d.path))
}

// DiscardRestore removes the remains of this member's own interrupted restore.
func (d *Dir) DiscardRestore() error {
	if !exists(d.File(restoringFile)) {
		return nil
	}
	if err := errors.Join(d.removeRestored(), os.Remove(d.File(restoringFile))); err != nil {
		return fmt.Errorf("removing the files of an interrupted restore: %w", err)
	}
	return nil
}

// removeRestored removes the remains of an interrupted restore, except restoringFile.
func (d *Dir) removeRestored() error {
	for _, name := range []string{"raft", "raft.restoring", "state", "keyring", "authorities.json", ownBackupsFile} {
		if err := os.RemoveAll(d.File(name)); err != nil {
			return err
		}
	}
	return nil
}

func (d *Dir) restoreState(
	ctx context.Context, c *config.Server, p backups.Progress, f io.ReadSeeker, sum store.Summary, now time.Time,
) (out store.Summary, keyring *seal.Keyring, err error) {
	revision := restoreRevision(sum.Revision, now)
	err = backups.Read(ctx, cmp.Or(d.KeysOf, c), f, d.TrustDomain, p, "restoring", func(b *backup.Backup) error {
		keyring = b.Keyring
		return raft.RestoreSnapshot(d.File("raft"), c.Name, c.Advertise, revision, now, func(w io.Writer) error {
			var err error
			if out, err = store.Rewrite(w, b.State, store.RewriteOptions{
				Now: now, Revision: revision, TrustDomain: d.TrustDomain,
			}); err != nil {
				return err
			}
			return backups.ExpectEOF(b.State)
		})
	})
	return out, keyring, err
}

// nextSteps lists the steps that follow every restore.
func nextSteps(sum store.Summary, h backup.Header, startCommand string) []string {
	repeat := "Repeat the changes made since " + h.CreatedAt.UTC().Format(time.RFC3339)
	if !h.Confirmed { // its member may have been cut off for any length of time, so the date would mislead
		repeat = "No leader confirmed the backup, so its data may be much older than the file. Repeat the changes " +
			"that your audit log has and the backup lacks"
	}
	repeat += ". Begin with those that took access away: bans, evictions, revocations, denies and deletions. " +
		"Transit keys, secrets and their versions are lost if they are newer than the backup, so read " +
		"docs/operate/restore.md#what-going-back-undoes before you restart the programs that use them"

	save := "If a secret and its policy or entry are both newer than the backup, save the secret from a workload " +
		"now. Workloads lose that secret once this member starts"
	if h.Level < featurelevel.Epochs {
		save = fmt.Sprintf("If a secret was written after the backup, save it from a workload now. The backup has "+
			"feature level %d, so workloads lose that secret or get its older value once this member starts", h.Level)
	} else {
		repeat += ". To see which lost secrets workloads still have, run: `countersign check`"
	}
	return []string{
		"Make sure that no member of the old cluster is running, or can restart with its old data directory",
		save,
		"Start this member, which is now the only one in the cluster: `" + startCommand + "`. If it does not " +
			"become ready, \"countersign status\" says why",
		"Join the other members again, with empty data directories. Create a token for each: `countersign token " +
			"create --server`",
		repeat,
		fmt.Sprintf("Replace the join tokens that you have handed out, because none of them works any more. An agent "+
			"that joined with a token after the backup needs a new one too. Older agents reconnect if "+
			"they know this member's address (agents in the backup: %d, banned: %d)", sum.Agents, sum.Banned),
	}
}
