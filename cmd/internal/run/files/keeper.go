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
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/workloadapi/files"
)

const (
	retryAtMost = 30 * time.Second
	fetchLimit  = 5 * time.Second  // for all tokens of a folder, whose certificates wait for them
	clockEvery  = 30 * time.Second // timers stop while the machine sleeps
)

var (
	errWaiting = errors.New("the agent has not answered yet")
	errWriting = errors.New("writing the files")
)

// keeper keeps one folder. keep writes and reload runs the hooks, side by side, so that no hook delays a file.
type keeper struct {
	*folder
	feed     *feed
	log      *slog.Logger
	minRetry time.Duration
	wake     retry.Signal // the feed has news
	changed  retry.Signal // the files are new

	// Only keep uses these.
	inherit bool       // a file keeps the owner of the one that it replaces, and its mode unless one is configured
	made    []*content // by index of Files; nil until there is one
	dirty   bool       // made is not on disk

	mu        sync.Mutex
	writes    int
	endsAt    time.Time // when the first certificate or token on disk expires
	writeErr  error     // why the files are not current
	reloadErr error
}

// keep writes the files until ctx ends. With once it returns when they are complete.
func (k *keeper) keep(ctx context.Context, once bool) (fatal error) {
	write := k.task("write the files", "could not update the files: trying again", k.wake)
	write.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		err := k.update(ctx)
		if ctx.Err() != nil && err != nil {
			return 0, err
		}
		k.mu.Lock()
		k.writeErr = err
		never := k.writes == 0
		k.mu.Unlock()
		wait := task.OnWake
		switch {
		case err == nil && once:
			return 0, task.ErrFinished
		case err == nil:
			for _, c := range k.made {
				if !c.renewAt.IsZero() {
					wait = min(wait, max(time.Until(c.renewAt), k.minRetry), clockEvery)
				}
			}
		case never && (errors.Is(err, errWriting) || errors.Is(err, identity.ErrInvalid)):
			fatal = fmt.Errorf("%s: %w", k.label(), err) // waiting does not help what has never worked
			return 0, task.ErrFinished
		case !errors.Is(err, errWaiting):
			return 0, err
		}
		return wait, nil
	})
	return fatal
}

// task describes one of the keeper's two loops. Every failure of either makes /ready fail, so they need no notes.
func (k *keeper) task(name, message string, wake retry.Signal) task.Task {
	return task.Task{
		Name: name, ReportedBy: "the folder's line at /ready", Log: k.log, Message: message,
		Backoff: retry.Backoff{Min: k.minRetry, Max: retryAtMost}, Wake: wake,
	}
}

// update writes the files if they have changed. It is all or nothing, so that no key meets another key's
// certificate. Only a token that cannot be renewed keeps its content while the others change.
func (k *keeper) update(ctx context.Context) error {
	m, err := k.feed.material(k.folder)
	if errors.Is(err, errEnded) && k.WhenEnded == "remove" {
		return errors.Join(err, k.removeSecrets())
	} else if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, fetchLimit)
	defer cancel()
	var errs []error
	for i := range k.Files {
		f, last := &k.Files[i], k.made[i]
		var c *content
		if f.Format == "jwt" {
			c, err = k.token(ctx, f, m, last)
		} else if c, err = f.render(m, last); err != nil {
			return fmt.Errorf("creating %s: %w", f.Name, err)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("creating %s: %w", f.Name, err))
			continue
		}
		errs = append(errs, f.missingBundle(m))
		k.made[i], k.dirty = c, k.dirty || last == nil || last.from != c.from
	}
	if k.dirty && !slices.Contains(k.made, nil) {
		errs = append(errs, k.write(m))
	}
	return errors.Join(errs...)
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
		return nil, api.FromStatus(err)
	}
	data := []byte(s.Marshal())
	return &content{
		data: data, from: sha256.Sum256(data), id: id, renewAt: now.Add(s.Expiry.Sub(now) / 2), endsAt: s.Expiry,
		keyID: keyIDOf(s.Marshal()), beside: leaf,
	}, nil
}

// keyIDOf returns "" if the token names no key.
func keyIDOf(token string) string {
	parsed, err := jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{
		jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512, jose.ES256, jose.ES384, jose.ES512,
	})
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

func (k *keeper) write(m material) error {
	lists := map[string][]files.File{} // by folder, because a name of spiffe-helper's may have one in it
	var endsAt time.Time
	for i, f := range k.Files {
		dir, name := filepath.Split(filepath.Join(k.Path, f.Name))
		lists[dir] = append(lists[dir], files.File{
			Name: name, Data: k.made[i].data, Mode: f.mode, UID: k.uid, GID: k.gid,
			Inherit: k.inherit && !f.modeSet, InheritOwner: k.inherit,
		})
		end := k.made[i].endsAt
		if f.holds("chain") || f.holds("leaf") {
			end = m.svid.Certificates[0].NotAfter
		}
		if endsAt.IsZero() || !end.IsZero() && end.Before(endsAt) {
			endsAt = end
		}
	}
	put := files.Publish
	if k.Layout == "plain" {
		put = files.Replace
	}
	for dir, list := range lists {
		if err := put(filepath.Clean(dir), list); err != nil {
			return fmt.Errorf("%w: %w", errWriting, err)
		}
	}
	k.dirty = false
	k.mu.Lock()
	k.writes++
	k.endsAt = endsAt
	k.mu.Unlock()
	k.log.Info("wrote the files", "spiffe_id", m.svid.ID.String())
	k.changed.Notify()
	return nil
}

// removeSecrets also removes what an earlier run has written.
func (k *keeper) removeSecrets() error {
	var errs []error
	for i, f := range k.Files {
		if f.isSecret() {
			k.made[i] = nil
			errs = append(errs, files.Remove(k.Path, f.Name))
		}
	}
	return errors.Join(errs...)
}

// reload runs the hooks in order after each change. It repeats one that fails until it works or the files change.
func (k *keeper) reload(ctx context.Context) {
	if k.child != nil {
		defer k.child.wait()
	}
	var todo []Hook
	var childDue bool
	seen := 0 // the writes that todo and childDue account for
	hooks := k.task("reload the program", "a reload failed: trying again", k.changed)
	hooks.Every(ctx, task.OnWake, func(ctx context.Context) error {
		k.mu.Lock()
		if k.writes != seen {
			seen, todo, childDue = k.writes, k.Reload, true
		}
		k.mu.Unlock()
		var err error
		if k.child != nil && childDue {
			err = k.child.renew(ctx, k.log)
			childDue = err != nil
		}
		for len(todo) > 0 && err == nil {
			if err = k.runHook(ctx, &todo[0]); err == nil {
				todo = todo[1:]
			}
		}
		k.mu.Lock()
		defer k.mu.Unlock()
		k.reloadErr = err
		return err
	})
}

func (k *keeper) runHook(ctx context.Context, h *Hook) error {
	k.mu.Lock()
	first := k.writes == 1
	k.mu.Unlock()
	err := h.run(ctx)
	if err == nil {
		k.log.Info("reloaded the program")
	} else if first && h.findsNobody(err) { // the program reads the files when it starts
		return nil
	}
	return err
}

// problem says what keeps the folder from being ready, or "". It gives no details, because anyone may ask.
func (k *keeper) problem() string {
	k.mu.Lock()
	defer k.mu.Unlock()
	switch {
	case errors.Is(k.writeErr, errEnded):
		return "this process does not have the requested identity"
	case k.writes == 0:
		return "the files are not written yet"
	case !k.endsAt.IsZero() && time.Now().After(k.endsAt):
		return "a certificate or token has expired"
	case k.writeErr != nil:
		return "the files are not current"
	case k.reloadErr != nil:
		return reloadFailed
	}
	return ""
}

const reloadFailed = "a reload has failed"
