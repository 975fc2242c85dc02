package files

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/api"
	"countersign.io/countersign/cmd/internal/run/reporter"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/workloadapi/files"
)

const (
	retryAtMost     = 30 * time.Second
	fetchLimit      = 5 * time.Second // for all tokens of a folder, whose certificates wait for them
	reportedAtReady = "the folder's line at /ready"
)

var (
	errWaiting = errors.New("the agent has not answered yet")
	errWriting = errors.New("writing the files")
	errNoToken = errors.New("fetching the JWT-SVID")
)

// keeper keeps one folder. It works out what the folder should hold, and leaves the disk to files.Directory. Its
// reloader runs beside it, so that no hook delays a file.
type keeper struct {
	*folder
	feed     *feed
	log      *slog.Logger
	reloads  *reloader
	reports  *reporter.Reporter
	dirs     []*files.Directory // several, if a name of spiffe-helper's has a directory in it
	interval time.Duration      // between two comparisons with the disk
	wake     retry.Signal       // the feed has news
	inherit  bool               // a file keeps the owner of the one that it replaces, and an unconfigured mode
	once     bool               // keep returns when the files are complete, or cannot be
	lookUp   lookUpFunc

	// Only keep uses these.
	owner    ownership
	failed   bool       // the last write has failed
	made     []*content // by index of Files; nil until there is one
	plan     plan
	backoff  retry.Backoff            // for a plan that has an error
	dirty    bool                     // a directory has changed, and the reloader has not been told
	id       spiffeid.ID              // of the files that were last written
	partial  string                   // likewise, from their material
	reported *workloadapi.X509Context // the last answer that went to folder.written

	mu       sync.Mutex
	writes   int
	endsAt   time.Time // when the first certificate or token on disk expires
	writeErr error     // why the files are not current
}

// plan is what a folder should hold.
type plan struct {
	from    material
	files   map[string][]files.File // by directory; nil if a file is lacking, because all are written together
	endsAt  time.Time               // when the first certificate or token expires
	err     error                   // it can come with files, for example if a token could not be renewed
	renewAt time.Time               // when to make it again from the same material; zero: never
}

func newKeeper(d *folder, f *feed, log *slog.Logger, interval time.Duration) *keeper {
	log = log.With("folder", d.label())
	k := &keeper{
		folder: d, feed: f, log: log, reloads: newReloader(d.Reload, d.child, log, interval), interval: interval,
		wake: retry.NewSignal(), made: make([]*content, len(d.Files)), writeErr: errWaiting,
		backoff: retry.Backoff{Min: interval, Max: retryAtMost},
	}

	var paths []string
	if d.standard {
		paths = []string{d.Path}
	}
	for _, f := range d.Files {
		paths = append(paths, filepath.Dir(filepath.Join(d.Path, f.Name)))
	}
	slices.Sort(paths)
	plain := d.Layout == "plain"
	for _, path := range slices.Compact(paths) {
		k.dirs = append(k.dirs, &files.Directory{Path: path, Log: log, Plain: plain, Exclusive: !plain})
	}
	k.reloads.dirs = k.dirs
	k.owner.uid, _ = numberOf(d.Owner) // names are left to updateOwner
	k.owner.gid, _ = numberOf(d.Group)
	return k
}

// keep updates the files after every answer of the agent and at intervals, until ctx ends. It calls cannotStart after
// each failure that startError reports.
func (k *keeper) keep(ctx context.Context, cannotStart func()) {
	for _, dir := range k.dirs {
		defer dir.Unlock()
	}

	write := task.Task{
		Name: "write the files", ReportedBy: reportedAtReady, Log: k.log,
		Message: "could not update the files: trying again", Wake: k.wake,
		Backoff: retry.Backoff{Min: k.interval, Max: k.interval}, // a program may be waiting for the repair
	}
	write.Every(ctx, k.interval, func(ctx context.Context) error {
		err := k.update(ctx)
		for errors.Is(err, errInterrupted) {
			err = k.update(ctx)
		}
		if ctx.Err() != nil && err != nil {
			return err
		}
		k.mu.Lock()
		k.writeErr = err
		k.mu.Unlock()
		k.report(err)

		hopeless := k.startError() != nil
		switch {
		case k.once && (err == nil || hopeless):
			return task.ErrFinished
		case hopeless:
			cannotStart()
		case errors.Is(err, errWaiting) && k.owner.err == nil:
			return nil // the feed has logged it
		}
		return err
	})
}

// startError returns why the files have never been written, if waiting for the agent does not help.
func (k *keeper) startError() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.writes == 0 && (errors.Is(k.writeErr, errWriting) || errors.Is(k.writeErr, identity.ErrInvalid)) {
		return fmt.Errorf("%s: %w", k.label(), k.writeErr)
	}
	return nil
}

// update brings the disk in line with the agent's newest answer. It writes nothing without such an answer, and so never
// restores the files of an identity that has ended.
func (k *keeper) update(ctx context.Context) error {
	m, err := k.feed.material(k.folder)

	// The withdrawal comes first, also if the next SVID takes the place of the one that has ended.
	var withdrawErr error
	isLastWritten := func(s *x509svid.SVID) bool { return s.ID == k.id }
	replaced := err == nil && !k.id.IsZero() && !slices.ContainsFunc(m.answer.SVIDs, isLastWritten)
	if replaced || errors.Is(err, errEnded) {
		withdrawErr = k.identityEnded()
	}
	if k.Layout == files.SPIFFELayout && k.isWithdrawn(m, err) {
		withdrawErr = k.redact()
	}

	var canWrite, isNew bool
	if err == nil {
		due := k.plan.renewAt
		if isNew = m != k.plan.from || (!due.IsZero() && !time.Now().Before(due)); isNew {
			k.makePlan(ctx, m)
		}
		canWrite, err = k.plan.files != nil, k.plan.err
	}

	if k.namesOwner() {
		isRetry := k.failed || k.owner.err != nil
		if ownerErr := k.updateOwner(ctx, canWrite && (isNew || (!isRetry && !k.isOnDisk()))); ownerErr != nil {
			canWrite, err = false, errors.Join(err, ownerErr)
		}
	}
	if canWrite {
		err = errors.Join(err, k.write())
	}
	return errors.Join(err, withdrawErr)
}

// identityEnded does what when_ended says. It also removes what an earlier run has written.
func (k *keeper) identityEnded() error {
	if k.WhenEnded != "remove" {
		return nil
	}

	var names []string
	for i, f := range k.Files {
		if f.isSecret() {
			names = append(names, f.Name)
		}
		if c := k.made[i]; c != nil && f.Format == "jwt" && c.id == k.id {
			k.made[i], k.plan = nil, plan{} // or it would be kept until another token can be fetched
		}
	}
	return k.dirs[0].Withdraw(names...) // only spiffe-helper's folders have more, and they keep their files
}

func (k *keeper) makePlan(ctx context.Context, m material) {
	k.plan = plan{from: m}
	p := &k.plan
	if k.standard {
		var list []files.File
		if list, p.err = Standard(m.svid, m.x509); p.err == nil {
			p.files = map[string][]files.File{k.Path: list}
		}
		return
	}

	var complete bool
	if k.Layout == files.SPIFFELayout {
		p.err = k.planSPIFFE(p)
	} else if complete, p.err = k.render(ctx, m); complete {
		k.addFiles(p)
	}
	if p.err != nil {
		p.renewAt = time.Now().Add(k.backoff.Next())
	} else {
		k.backoff.Reset()
	}
}

// render brings made up to date. It is all or nothing, so that no key meets another key's certificate. Only a token
// that cannot be renewed keeps its content while the others change.
func (k *keeper) render(ctx context.Context, m material) (complete bool, _ error) {
	ctx, cancel := context.WithTimeout(ctx, fetchLimit)
	defer cancel()

	var errs []error
	for i := range k.Files {
		f, last := &k.Files[i], k.made[i]
		var c *content
		var err error
		if f.Format == "jwt" {
			c, err = k.token(ctx, f, m, last)
		} else if c, err = f.render(m, last); err != nil {
			return false, fmt.Errorf("creating %s: %w", f.Name, err)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("creating %s: %w", f.Name, err))
			continue
		}
		errs = append(errs, f.missingBundle(m))
		k.made[i] = c
	}
	return !slices.Contains(k.made, nil), errors.Join(errs...)
}

// addFiles completes a plan from made.
func (k *keeper) addFiles(p *plan) {
	p.files = map[string][]files.File{}
	for i, f := range k.Files {
		path, c := filepath.Join(k.Path, f.Name), k.made[i]
		dir := filepath.Dir(path)
		p.files[dir] = append(p.files[dir], files.File{
			Name: filepath.Base(path), Data: c.data, Mode: f.mode,
			Inherit: k.inherit && !f.modeSet, InheritOwner: k.inherit,
		})

		p.endsAt, p.renewAt = times.EarlierNonZero(p.endsAt, c.endsAt), times.EarlierNonZero(p.renewAt, c.renewAt)
		if f.holds("chain") || f.holds("leaf") {
			p.endsAt = times.EarlierNonZero(p.endsAt, p.from.svid.Certificates[0].NotAfter)
		}
	}
}

// token returns last until half of its time is over, or its key has left the bundle. It also asks again after a new
// X.509-SVID, which may replace a revoked one. If not, the agent answers with the same token.
func (k *keeper) token(ctx context.Context, f *file, m material, last *content) (*content, error) {
	id, now := m.svid.ID, time.Now().Round(0) // by the wall clock, like the token's end
	leaf := m.svid.Certificates[0]
	if last != nil && last.id == id && now.Before(last.renewAt) && !m.lacksKey(last.keyID) && last.beside.Equal(leaf) {
		return last, nil
	}
	s, err := k.feed.client.FetchJWTSVID(ctx,
		jwtsvid.Params{Audience: f.Audience[0], ExtraAudiences: f.Audience[1:], Subject: id})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errNoToken, api.FromStatus(err))
	}
	data := []byte(s.Marshal())
	return &content{
		data: data, from: sha256.Sum256(data), id: id, renewAt: now.Add(s.Expiry.Sub(now) / 2), endsAt: s.Expiry,
		keyID: keyIDOf(s.Marshal()), beside: leaf,
	}, nil
}

// keyIDOf returns "" if the token names no key.
func keyIDOf(token string) string {
	parsed, err := jose.ParseSignedCompact(token, identity.JWTAlgorithms[jose.SignatureAlgorithm]())
	if err != nil {
		return ""
	}
	return parsed.Signatures[0].Header.KeyID
}

// lacksKey reports whether the JWT bundle of the SVID's trust domain is known, and does not have the key.
func (m material) lacksKey(keyID string) bool {
	if m.jwt == nil || keyID == "" {
		return false
	}
	b, ok := m.jwt.Get(m.svid.ID.TrustDomain())
	return ok && !b.HasJWTAuthority(keyID)
}

// write carries out the plan. It calls for a reload once all files are in place, unless it has only repaired them.
func (k *keeper) write() error {
	var errs []error
	for _, dir := range k.dirs {
		list := k.plan.files[dir.Path]
		for i := range list {
			list[i].UID, list[i].GID = k.owner.uid, k.owner.gid
		}
		changed, err := dir.Sync(list)
		k.dirty, errs = k.dirty || changed, append(errs, err)
	}
	if k.writes == 0 && k.namesOwner() && k.Layout != "plain" && errs[0] == nil {
		errs[0] = k.dirs[0].Prune() // an earlier run may have written for a number that the name has lost
	}
	err := errors.Join(errs...)
	if k.failed = err != nil; k.failed {
		return fmt.Errorf("%w: %w", errWriting, err)
	}

	from := k.plan.from
	k.id, k.partial = from.svid.ID, from.partial
	if k.written != nil && k.reported != from.answer {
		k.reported = from.answer
		k.written(from.answer)
	}
	if !k.dirty {
		return nil
	}

	k.dirty = false
	k.mu.Lock()
	k.writes++
	k.endsAt = k.plan.endsAt
	k.mu.Unlock()
	k.log.Info("wrote the files", "spiffe_id", k.id.String())
	k.reloads.changed(0)
	return nil
}

// isOnDisk reports whether the disk has the files that were last written.
func (k *keeper) isOnDisk() bool {
	return !slices.ContainsFunc(k.dirs, func(dir *files.Directory) bool { return !dir.IsCurrent() })
}

// problem says what keeps the folder from being ready, or "". It gives no details, because anyone may ask.
func (k *keeper) problem() string {
	onDisk := k.isOnDisk()

	k.mu.Lock()
	defer k.mu.Unlock()
	switch {
	case errors.Is(k.writeErr, errEnded):
		return "this process does not have the requested identity"
	case errors.Is(k.writeErr, errNoOwner):
		return ownerMissing
	case k.writes == 0:
		return "the files are not written yet"
	case !k.endsAt.IsZero() && time.Now().After(k.endsAt):
		return "a certificate or token has expired"
	case k.writeErr != nil || !onDisk:
		return "the files are not current"
	case k.reloads.failing():
		return reloadFailed
	}
	return ""
}

const (
	reloadFailed = "a reload has failed"
	ownerMissing = "the files' owner or group does not exist"
)
