package member

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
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
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/firststart"
	"countersign.io/countersign/server/member/backups"
)

// This file keeps a member without data from creating a second CA by accident. Such a CA would look healthy, although
// no agent trusts it and it has none of the secrets.

const (
	// newCARetry is how often a waiting member looks whether it may go on.
	newCARetry = time.Second
	// findBackupTimeout limits how long a bucket that does not answer delays a new installation.
	findBackupTimeout = 20 * time.Second
)

// errEarlierCA marks the reason why a member waits instead of creating a CA.
var errEarlierCA = errors.New("this member has no data, and does not create a new CA")

// errNewSettings ends the wait, so that the service manager or the kubelet starts the member with its new settings.
var errNewSettings = fmt.Errorf("%w: the settings now tell this member to join a cluster or to restore a backup. "+
	"Start the member again", identity.ErrUnavailable)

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

// check returns nil if the member may create a CA. Otherwise the error says why not, and what to do.
func (g newCAGuard) check(ctx context.Context) error {
	note, err := firststart.Read(g.c.DataDir)
	switch {
	case err != nil:
		return g.refusal(err.Error())
	case note.IsForced(time.Now()):
		g.log.Warn("creating a new CA, because an admin has allowed that", "allowed_at", note.At)
		return nil
	case g.hasNewSettings():
		return errNewSettings
	case note.State == firststart.Refused:
		return g.refusal(note.Sign)
	}

	sign, err := g.findSign(ctx, note.State == firststart.Granted)
	if err != nil || sign == "" {
		return err
	}
	g.remember(sign)
	return g.refusal(sign)
}

// findSign describes something that shows that this member or its trust domain has had a CA, or returns "". A key file
// is no such sign, because admins create those before the first start.
func (g newCAGuard) findSign(ctx context.Context, granted bool) (string, error) {
	limited, cancel := context.WithTimeout(ctx, findBackupTimeout)
	defer cancel()
	backup, err := backups.FindAny(limited, g.c)
	if ctx.Err() != nil {
		return "", ctx.Err()
	}
	if err != nil { // a new installation starts before its bucket works, and reports that in its status
		g.log.Warn("cannot look for the backups of an earlier CA in backup.dir", "error", err)
	}
	if backup != "" {
		return "the backup " + backup + " shows that there has been one", nil
	}

	if path := g.findLeftover(); path != "" {
		return path + " is left from an earlier one", nil
	}
	if started := firststart.StartedPath(g.configPath); g.configPath != "" && isPresent(started) {
		return started + " shows that a member has run here before", nil
	}
	if !granted && g.isFromInit() {
		return "\"countersign init\" has set this member up, and the one first start that it grants is not in " +
			"data_dir, so it has probably been used", nil
	}

	if g.published == nil {
		return "", nil
	}
	object, err := g.published(ctx)
	if err != nil || object == "" {
		return "", err
	}
	return object + " has the roots of an earlier one", nil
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

func (g newCAGuard) isFromInit() bool {
	text, _ := input.ReadFile(g.configPath, input.MaxBytes) // settings that came from no file are not from init
	return bytes.Contains(text, []byte(firststart.InitComment))
}

// hasNewSettings reports whether an admin has followed the advice of refusal, and edited the settings.
func (g newCAGuard) hasNewSettings() bool {
	if g.configPath == "" {
		return false
	}
	c, err := config.LoadServer(g.configPath)
	return err == nil && (c.JoinTokenFile != g.c.JoinTokenFile || c.Backup.Restore != g.c.Backup.Restore)
}

// remember records a sign in the data directory. Without that, the member would create a CA at the first moment in
// which its peers or its backups are out of reach.
func (g newCAGuard) remember(sign string) {
	now := time.Now()
	if note, _ := firststart.Read(g.c.DataDir); note.State == firststart.Refused || note.IsForced(now) {
		return
	}
	refused := firststart.Note{State: firststart.Refused, At: now, Sign: sign}
	if err := firststart.Write(g.c.DataDir, refused); err != nil {
		g.log.Warn("cannot record in data_dir that there has been a CA", "error", err)
	}
}

func (g newCAGuard) refusal(sign string) error {
	const allow = "countersign server allow-new-ca"
	if k := g.c.Kubernetes; k.Forms() {
		return fmt.Errorf("%w, because %s. If other members still have their volumes, start them. Otherwise set the "+
			"chart value backup.restore (docs/operate/backup-kubernetes.md). Only if you want a new CA, which no "+
			"agent will trust, run: `kubectl exec -it -n %s %s -- /%s`",
			errEarlierCA, sign, k.Namespace, g.c.Name, allow)
	}

	command := allow
	if g.configPath != "" {
		command += " -c " + shellword.Quote(g.configPath)
	}
	return fmt.Errorf("%w, because %s. If the disk of data_dir %s is not mounted, mount it and restart the member. "+
		"If the data is lost, stop the member, and join it to the others or restore a backup "+
		"(docs/operate/cluster.md#a-member-has-lost-its-data). Only if you want a new CA, which no agent will trust, "+
		"run: `%s`", errEarlierCA, sign, g.c.DataDir, command)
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
	if !errors.Is(reason, errEarlierCA) {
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

	for errors.Is(reason, errEarlierCA) && retry.Sleep(ctx, newCARetry) {
		if reason = m.checkFirstStart(ctx, locked); errors.Is(reason, errEarlierCA) {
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
			errEarlierCA, dir)
	}

	if err := m.checkNoCluster(ctx); err != nil {
		return err
	}
	// Once the member waits, only an admin ends that. The note may go with a directory that somebody is replacing.
	note, _ := firststart.Read(dir) // the guard reports a damaged note
	if why := m.newCAWait.Load(); why != nil && note.State == "" {
		m.newCAGuard().remember("the member has been waiting for its data")
	}
	return m.newCAGuard().check(ctx)
}

// markStarted leaves a file beside the settings, which tells a later start that an empty data directory is not new.
// Many services cannot write there. The packaged unit then writes the file itself.
func (m *member) markStarted() {
	path := firststart.StartedPath(m.configPath)
	if !m.canRereadSettings() || isPresent(path) {
		return
	}
	if err := durable.WriteFile(path, nil, 0o644); err != nil {
		m.log.Debug("cannot record beside the settings that this member has started", "error", err)
	}
}

func hasData(dataDir string) bool { return isPresent(filepath.Join(dataDir, "member.json")) }

// isPresent is true if in doubt.
func isPresent(path string) bool {
	_, err := os.Lstat(path)
	return !errors.Is(err, fs.ErrNotExist)
}
