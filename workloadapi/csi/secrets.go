package csi

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/workloadapi/secrets"
)

const (
	secretsAttribute = "secrets"
	// secretsDir is a folder of its own in the volume, so that no name collides with the identity's files and sockets.
	secretsDir = "secrets"
)

const fileNameRule = "FILE may have up to 128 letters, digits, '.', '_' and '-', must begin with a letter or digit, " +
	"and must not end in .next"

// isSecretFileName checks fileNameRule. The suffix is that of a link that is being replaced.
func isSecretFileName(name string) bool { return isVolumeID(name) && !strings.HasSuffix(name, ".next") }

// secretFile is a file with a secret.
type secretFile struct {
	Secret string `json:"secret"` // NAME or NAME#FIELD
	File   string `json:"file"`
}

// parseSecrets reads a comma-separated list of NAME[#FIELD][=FILE]. The default file is the field, or else the name's
// last part.
func parseSecrets(value string) (out []secretFile, _ error) {
	for item := range strings.SplitSeq(value, ",") {
		name, file, named := strings.Cut(strings.TrimSpace(item), "=")
		if !named {
			file = path.Base(name[strings.IndexByte(name, '#')+1:])
		}
		if out = append(out, secretFile{name, file}); len(out) > secrets.MaxNames {
			break
		}
	}
	_, err := secretItems(out)
	return out, err
}

// secretItems checks the files of a request or a record.
func secretItems(list []secretFile) (items []secrets.Item, _ error) {
	if len(list) > secrets.MaxNames {
		return nil, fmt.Errorf("%w: volume attribute %s names more than %d files",
			identity.ErrInvalid, secretsAttribute, secrets.MaxNames)
	}
	for _, f := range list {
		sel, err := secrets.ParseSelector(f.Secret)
		if err != nil {
			return nil, fmt.Errorf("volume attribute %s: %w", secretsAttribute, err)
		}
		if !isSecretFileName(f.File) {
			return nil, fmt.Errorf("%w: volume attribute %s has the invalid file name %s. Write NAME=FILE. %s",
				identity.ErrInvalid, secretsAttribute, quote(f.File), fileNameRule)
		}
		if slices.ContainsFunc(items, func(it secrets.Item) bool { return it.Key == f.File }) {
			return nil, fmt.Errorf("%w: volume attribute %s names the file %s twice. Choose another file name with "+
				"NAME=FILE",
				identity.ErrInvalid, secretsAttribute, quote(f.File))
		}
		items = append(items, secrets.Item{Selector: sel, Key: f.File})
	}
	return items, nil
}

// secretKeeper keeps the secrets' files of one volume.
type secretKeeper struct {
	log        *slog.Logger
	checkEvery time.Duration // how often to compare the files with the disk
	cancel     context.CancelFunc
	wg         sync.WaitGroup
	edited     retry.Signal    // tells write that the folder's Set has changed
	again      retry.Signal    // ends the backoff of follow early
	synced     retry.Broadcast // write has run

	mu      sync.Mutex
	folder  *secrets.Folder
	problem error // as of the last write: why not all files are there
}

// keepSecrets takes up the files of an earlier agent, and keeps them until stop.
func (d *Driver) keepSecrets(v *volume) (*secretKeeper, error) {
	items, err := v.items()
	if err != nil {
		return nil, err
	}
	if d.cfg.Secrets == nil {
		return nil, fmt.Errorf("%w: volume attribute %s cannot be used, because this agent does not deliver secrets",
			identity.ErrInvalid, secretsAttribute)
	}
	folder := &secrets.Folder{Set: secrets.NewSet(items), Dir: filepath.Join(v.home.volume(nameOf(v.ID)), secretsDir)}
	folder.Mode, folder.UID, folder.GID = v.secretMode()
	if err = os.MkdirAll(folder.Dir, 0o755); err == nil {
		err = os.Chmod(folder.Dir, 0o755) // whatever the umask
	}
	if err != nil {
		return nil, fmt.Errorf("creating the directory for the volume's secrets: %w", err)
	}
	folder.Restore()
	ctx, cancel := context.WithCancel(d.background)
	k := &secretKeeper{
		log: d.log.With("namespace", v.Pod.Namespace, "pod", v.Pod.Name, "volume", v.Volume), cancel: cancel,
		edited: retry.NewSignal(), again: retry.NewSignal(), folder: folder, problem: folder.Missing(),
		checkEvery: d.clockEvery,
	}
	folder.Log = k.log
	k.wg.Go(func() { k.follow(unreported(ctx), d, v) })
	k.wg.Go(func() { k.write(ctx, d, v) })
	return k, nil
}

func (k *secretKeeper) stop() { k.cancel(); k.wg.Wait() }

func (k *secretKeeper) edit(change func(*secrets.Set)) {
	k.mu.Lock()
	defer k.mu.Unlock()
	change(k.folder.Set)
	k.edited.Notify()
}

// watchSecrets follows secrets on behalf of a volume's pod.
func (d *Driver) watchSecrets(ctx context.Context, v *volume, req secrets.Request,
	send func([]secrets.State) error) error {
	identities := func(ctx context.Context, send func(*identity.Update) error) error {
		return d.cfg.Source.Updates(ctx, v.attest, send)
	}
	return d.cfg.Secrets.Watch(ctx, v.attest, identities, req, send)
}

// follow feeds the Set. It retries when the identity ends, because the pod may get a new one.
func (k *secretKeeper) follow(ctx context.Context, d *Driver, v *volume) {
	task.Task{ // write logs what the volume lacks
		Name: "follow a volume's secrets", Backoff: retry.Backoff{Min: d.minRetry, Max: retryAtMost}, Wake: k.again,
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		k.mu.Lock()
		req := k.folder.Request()
		k.mu.Unlock()
		err := d.watchSecrets(ctx, v, req, func(changed []secrets.State) (lost error) {
			healthy()
			k.edit(func(s *secrets.Set) {
				for _, st := range changed {
					// Only the volume had the password of a login that it has dropped, so it must ask anew.
					if s.Apply(st); st.Secret != nil && secrets.Passing(s.Why(st.Name)) {
						lost = s.Why(st.Name)
					}
				}
			})
			return lost
		})
		if ctx.Err() == nil {
			k.edit(func(s *secrets.Set) { s.Fail(err) })
		}
		return err
	})
}

// followOutdated tells the folder when a version ends that is still in a file.
func (k *secretKeeper) followOutdated(ctx context.Context, d *Driver, v *volume, name, receipt string) {
	req := secrets.Request{
		Names: []string{name}, Receipts: map[string]string{name: receipt},
		Uses: []*secretv1.Use{{Name: name, Pinned: true}},
	}
	task.Task{ // follow meets the same errors
		Name: "follow a volume's outdated secret", Backoff: retry.Backoff{Min: d.minRetry, Max: retryAtMost},
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		return d.watchSecrets(ctx, v, req, func(changed []secrets.State) error {
			healthy()
			if err := changed[0].Err; err != nil && !secrets.Passing(err) {
				k.edit(func(*secrets.Set) { k.folder.EndOutdated(name) })
			}
			return nil
		})
	})
}

// write keeps the files equal to the Set. Only a failed write is a failure of the agent, and a missing secret is not.
func (k *secretKeeper) write(ctx context.Context, d *Driver, v *volume) {
	const lacking = "a volume lacks a secret"
	var logged string
	complete := false // until then the mount's error tells what is missing
	save := task.Task{Name: "write a volume's secrets", Log: k.log, Message: lacking, Wake: k.edited}
	save.Repeat(ctx, func(context.Context) (time.Duration, error) {
		k.mu.Lock()
		wait, err := k.folder.Sync()
		k.folder.WatchOutdated(ctx, func(ctx context.Context, name, receipt string) {
			k.wg.Go(func() { k.followOutdated(unreported(ctx), d, v, name, receipt) })
		})
		missing := k.folder.Missing()
		k.problem = cmp.Or(err, missing)
		k.mu.Unlock()
		k.synced.Notify()
		if err != nil {
			return 0, task.RetryAfter(wait, err)
		}
		if missing != nil && missing.Error() != logged && (complete || !secrets.Passing(missing)) {
			k.log.Warn(lacking, "error", missing)
		}
		logged, complete = fmt.Sprint(missing), complete || missing == nil
		return min(wait, k.checkEvery), nil
	})
}

// wait returns once all files are there. It returns a refusal at once, and any other reason when ctx ends.
func (k *secretKeeper) wait(ctx context.Context) error {
	for {
		synced := k.synced.Changed()
		k.mu.Lock()
		err := k.problem
		k.mu.Unlock()
		if err == nil {
			return nil
		}
		if !secrets.Passing(err) || ctx.Err() != nil {
			return fmt.Errorf("cannot get the pod's secrets: %w", err)
		}
		select {
		case <-synced:
		case <-ctx.Done():
		}
	}
}
