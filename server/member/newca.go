package member

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/server/member/firststart"
)

// This file keeps a member without data from creating a second CA by accident. Such a CA would look healthy, although
// no agent trusts it and it has none of the secrets. No list of the signs of an earlier CA is complete, so a member
// creates a CA only with a grant (see package firststart). The signs can only cancel that grant.

const (
	// newCARetry is how often a waiting member looks whether it may go on.
	newCARetry = time.Second
	// findBackupTimeout limits one search of a bucket that does not answer.
	findBackupTimeout = 20 * time.Second
)

// errNoNewCA marks the reason why a member waits instead of creating a CA.
var errNoNewCA = errors.New("this member has no data, and does not create a new CA")

// errNewSettings ends the wait, so that the service manager or the kubelet starts the member with its new settings.
// It would otherwise create a CA from the settings that somebody has just corrected or replaced.
var errNewSettings = fmt.Errorf("%w: the settings have changed while this member had no data. Start the member again",
	identity.ErrUnavailable)

// newCAGuard decides whether a member without data may create a CA.
type newCAGuard struct {
	c          *config.Server
	configPath string // empty if the settings are in no regular file
	log        *slog.Logger
	// published names a bundle of this trust domain that Kubernetes still has. It is nil outside a StatefulSet.
	published func(context.Context) (string, error)
}

func (m *member) newCAGuard() newCAGuard {
	g := newCAGuard{c: m.c, log: m.log}
	if m.canRereadSettings() {
		g.configPath = m.configPath
	}
	return g
}

// check returns nil if the member may create a CA. Otherwise the error says why not, and what to do. The caller has
// asked the peers.
func (g newCAGuard) check(ctx context.Context) error {
	note, err := g.readGrant()
	if err != nil {
		return err
	}

	sign, err := g.findSign(ctx, note.State == firststart.Forced)
	if err != nil {
		return err
	}
	if sign != "" {
		g.cancel(sign)
		return g.refusal(sign)
	}

	_, err = g.readGrant() // the search takes time, in which somebody may have tried a restore
	return err
}

// readGrant returns the grant, or a refusal. To install a StatefulSet is to ask for a CA, so its pod needs no grant,
// and may get the zero Note.
func (g newCAGuard) readGrant() (firststart.Note, error) {
	// The note is read before the settings, so that a grant for new settings never counts for the old ones.
	note, err := firststart.Read(g.c.DataDir)
	switch {
	case g.hasNewSettings():
		return note, errNewSettings
	case err != nil:
		return note, g.refusal(err.Error())
	case note.State == "" && g.c.Kubernetes.Forms():
		return note, nil
	}

	now := time.Now()
	objection := note.Objection(now)
	if objection == "" {
		return note, nil
	}
	if note.State == firststart.Granted || note.State == firststart.Forced {
		// A clock that is corrected, or that reaches the grant's date, must not make the grant valid again.
		expired := firststart.Note{State: firststart.Refused, At: now, Sign: objection, Expired: true}
		if err := firststart.Write(g.c.DataDir, expired); err != nil {
			g.log.Warn("cannot record in data_dir that the grant has expired", "error", err)
		}
	}
	return note, g.refusal(objection)
}

// findSign describes something that shows that this member or its trust domain has had a CA, or returns "". An admin
// who has forced a new CA has answered all that is doubtful or merely left over, so only a backup counts then.
func (g newCAGuard) findSign(ctx context.Context, forced bool) (string, error) {
	limited, cancel := context.WithTimeout(ctx, findBackupTimeout)
	defer cancel()
	backup, unreadable := backups.FindAny(limited, g.c)
	switch {
	case ctx.Err() != nil:
		return "", ctx.Err()
	case backup != "":
		return "the backup " + backup + " shows that there has been one", nil
	case forced:
		return "", nil
	}

	if path := g.findLeftover(); path != "" {
		return path + " is left from an earlier one", nil
	}
	if g.published != nil {
		object, err := g.published(ctx)
		if err != nil {
			return "", err
		}
		if object != "" {
			return object + " has the roots of an earlier one", nil
		}
	}

	if unreadable != nil {
		return "", fmt.Errorf("%w, because it cannot look for the backups of an earlier one in backup.dir (%v). It "+
			"keeps trying. If you are sure that there has been no CA, run: `%s`",
			errNoNewCA, unreadable, g.allowCommand())
	}
	return "", nil
}

// findLeftover returns a file that only a member of a cluster writes, or "". An interrupted first start leaves none of
// them, and neither does an interrupted restore, which has an error of its own.
func (g newCAGuard) findLeftover() string {
	for _, name := range []string{
		"authorities.json", "applied", "backup.json", distrust.FileName, revocation.FileName,
	} {
		if path := filepath.Join(g.c.DataDir, name); isPresent(path) {
			return path
		}
	}

	if g.c.Audit.File == nil {
		return ""
	}
	files, _ := os.ReadDir(g.c.Audit.File.Dir) // the start reports a directory that it cannot use
	for _, f := range files {
		if strings.HasPrefix(f.Name(), "audit-") {
			return filepath.Join(g.c.Audit.File.Dir, f.Name())
		}
	}
	return ""
}

// hasNewSettings also counts settings that cannot be loaded, because init removes those of the package before it writes
// its grant.
func (g newCAGuard) hasNewSettings() bool {
	if g.configPath == "" {
		return false
	}
	c, err := config.LoadServer(g.configPath)
	return err != nil || len(changedSettings("", reflect.ValueOf(*g.c), reflect.ValueOf(*c))) > 0
}

// cancel replaces the grant with a sign of an earlier CA. A pod needs no grant, so it records the sign in any case.
func (g newCAGuard) cancel(sign string) {
	dir, now := g.c.DataDir, time.Now()
	var err error
	if g.c.Kubernetes.Forms() && !isPresent(filepath.Join(dir, firststart.FileName)) {
		err = firststart.Write(dir, firststart.Note{State: firststart.Refused, At: now, Sign: sign})
	} else {
		err = firststart.Cancel(dir, sign, now)
	}
	if err != nil {
		g.log.Warn("cannot record in data_dir that there has been a CA", "error", err)
	}
}

func (g newCAGuard) refusal(reason string) error {
	keep := fmt.Sprintf("If it has had data, check that the disk of data_dir %s is mounted, and restart the member. "+
		"If the data is lost, stop the member, and join it to the others or restore a backup "+
		"(docs/operate/cluster.md#a-member-has-lost-its-data)", g.c.DataDir)
	if g.c.Kubernetes.Forms() {
		keep = "If other members still have their volumes, start them. Otherwise set the chart value " +
			"backup.restore (docs/operate/backup-kubernetes.md)"
	}
	anew := "run"
	if g.c.Backup.Dir != "" {
		anew = "move any backups of this trust domain out of backup.dir, and run"
	}
	return fmt.Errorf("%w, because %s. %s. Only if you want a new CA, which no existing agent will trust, %s: `%s`",
		errNoNewCA, reason, keep, anew, g.allowCommand())
}

func (g newCAGuard) allowCommand() string {
	const allow = "countersign server allow-new-ca"
	switch k := g.c.Kubernetes; {
	case k.Forms():
		return fmt.Sprintf("kubectl exec -it -n %s %s -- /%s", k.Namespace, g.c.Name, allow)
	case g.configPath != "":
		return allow + " -c " + shellword.Quote(g.configPath)
	}
	return allow
}

// awaitFirstStart returns when a member without a join token has data, or may create a CA. It runs before the data
// directory is opened, because that would create a seal key and remove the remains of the earlier cluster.
func (m *member) awaitFirstStart(ctx context.Context) error {
	dir := m.c.DataDir
	if m.development || hasData(dir) {
		return nil
	}
	if err := durable.PrivateDir(dir); err != nil {
		return fmt.Errorf("opening data_dir: %w", err)
	}
	// The lock keeps a restore out, whose steps must be read before the member starts.
	lock, err := durable.Lock(filepath.Join(dir, "lock"))
	if err != nil {
		return fmt.Errorf("opening data_dir: %w", err)
	}
	defer lock.Close()
	locked, err := os.Stat(dir)
	if err != nil {
		return fmt.Errorf("opening data_dir: %w", err)
	}

	reason := m.checkFirstStart(ctx, locked)
	if !errors.Is(reason, errNoNewCA) {
		return reason
	}
	return m.waitForAdmin(ctx, locked, reason)
}

// waitForAdmin repeats checkFirstStart. Meanwhile the admin socket answers every call with the reason.
func (m *member) waitForAdmin(ctx context.Context, locked fs.FileInfo, reason error) error {
	defer m.newCAWait.Store(nil)
	m.reportNewCAWait(reason)

	explainer := grpc.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error {
		return api.ToStatus(m.starting())
	}))
	var serving sync.WaitGroup
	serving.Go(func() { _ = explainer.Serve(m.admin) }) // the log and /ready have the reason too

	for errors.Is(reason, errNoNewCA) && retry.Sleep(ctx, newCARetry) {
		if reason = m.checkFirstStart(ctx, locked); errors.Is(reason, errNoNewCA) {
			m.reportNewCAWait(reason)
		}
	}
	explainer.Stop()
	serving.Wait()
	if reason != nil {
		return reason
	}
	return m.listenAdmin(ctx) // the explainer has closed the socket
}

func (m *member) reportNewCAWait(reason error) {
	text := reason.Error()
	if was := m.newCAWait.Swap(&text); was == nil || *was != text {
		m.log.Error("waiting instead of creating a new CA", "error", reason)
	}
}

// checkFirstStart is one attempt of awaitFirstStart. locked is the data directory as the member has found it.
func (m *member) checkFirstStart(ctx context.Context, locked fs.FileInfo) error {
	dir := m.c.DataDir
	if hasData(dir) {
		// A volume that was mounted is complete. Files that appear in the same directory may still be being copied.
		if now, err := os.Stat(dir); err == nil && !os.SameFile(now, locked) {
			return nil
		}
		return fmt.Errorf("%w. Files have since appeared in data_dir %s. Restart the member when they are complete",
			errNoNewCA, dir)
	}

	return m.checkNewCA(ctx)
}

func (m *member) checkNewCA(ctx context.Context) error {
	if err := m.checkNoCluster(ctx); err != nil {
		return err
	}
	return m.newCAGuard().check(ctx)
}

// createCluster is the only place where a member outside a StatefulSet begins a CA. It reads the grant again, because
// the lock was released after awaitFirstStart. If the member has waited for its seal key since, its peers and its
// backups may have returned meanwhile, so it repeats every check.
func (m *member) createCluster(ctx context.Context, hasWaited bool) (datadir.Origin, error) {
	if m.development { // its generated settings have a schedule without a backup key, because the CA is disposable
		return newOrigin()
	}
	if hasWaited {
		if err := m.checkNewCA(ctx); err != nil {
			return datadir.Origin{}, err
		}
	}
	grant, err := m.newCAGuard().readGrant()
	if err != nil {
		return datadir.Origin{}, err
	}
	m.log.Info("creating a new CA", "granted_at", grant.At)
	return newCluster(m.c)
}

func hasData(dataDir string) bool { return isPresent(filepath.Join(dataDir, "member.json")) }

// isPresent is true if in doubt.
func isPresent(path string) bool {
	_, err := os.Lstat(path)
	return !errors.Is(err, fs.ErrNotExist)
}
