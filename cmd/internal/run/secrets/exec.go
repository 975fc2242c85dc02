package secrets

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/cmd/internal/run/reporter"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/workloadapi/secrets"
)

// The pauses before the log lines that say which secret the program waits for.
const firstWaitNotice, nextWaitNotice = 5 * time.Second, 10 * time.Second

var isVariable = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)

// Flags are those of exec that concern secrets.
type Flags struct {
	Env, Files []string      // NAME=VARIABLE
	Dir        string        // empty: the first usual place that is a tmpfs
	OnChange   string        // for the secrets that OnChangeOf does not name
	OnChangeOf []string      // NAME=ACTION
	Spread     time.Duration // the longest delay of OnChange for a new version

	Templates     []string // VARIABLE=TEXT
	TemplateFiles []string // VARIABLE=PATH
}

// Supply gives a program its secrets.
type Supply struct {
	// Reports, if it is set before Start, is told what the program lacks.
	Reports *reporter.Reporter

	flags          Flags
	log            *slog.Logger
	inEnv, inFiles []secrets.Item
	reactions      map[string]*reaction // by name; secrets with the same action share one
	orders         chan os.Signal
	stopping       chan struct{}
	client         *Client
	replacedEnded  chan string // see postpone
	outdatedEnded  chan string // see Folder.WatchOutdated
	held           *heldVersions

	// Start owns these, then the goroutine that it starts, and then Close.
	env                *secrets.Set
	folder             *secrets.Folder
	lock               *os.File               // of the folder; nil: there is none
	pathOwners         []uint32               // of the folder and its parents, at the start
	given              map[string][]byte      // the values that the program was last told of
	leases             map[string]lease       // the logins in the environment, by name
	newest             map[string]heldVersion // by name
	writeFailureLogged time.Time              // zero while the files can be written
	stopped            error                  // why the program was told to end

	cancel  context.CancelFunc
	running sync.WaitGroup
}

// New checks the flags, and starts nothing.
func New(f Flags) (*Supply, error) {
	s, err := parse(f)
	if err == nil && len(s.inFiles) > 0 {
		s.flags.Dir, err = memoryDir(f.Dir)
	}
	return s, err
}

func parse(f Flags) (*Supply, error) {
	s := &Supply{flags: f, orders: make(chan os.Signal, 4), leases: map[string]lease{}, cancel: func() {}}
	taken := map[string]bool{}
	var all []secrets.Item
	for _, text := range slices.Concat(f.Env, f.Files) {
		name, variable, _ := strings.Cut(text, "=")
		sel, err := secrets.ParseSelector(name)
		if err != nil {
			return nil, fmt.Errorf("--secret or --secret-file: %w", err)
		}
		// What follows the name is not shown, in case somebody typed the value there.
		if len(variable) > 128 || !isVariable.MatchString(variable) {
			return nil, fmt.Errorf("%w: secret %s has no valid environment variable name. Write NAME=VARIABLE, using "+
				"letters, digits and '_' in VARIABLE",
				identity.ErrInvalid, sel)
		}
		if taken[variable] {
			return nil, fmt.Errorf("%w: two secrets are assigned to the variable %s", identity.ErrInvalid, variable)
		}
		taken[variable] = true
		all = append(all, secrets.Item{Selector: sel, Key: variable})
	}
	s.inEnv, s.inFiles = slices.Clone(all[:len(f.Env)]), all[len(f.Env):]
	if err := s.parseTemplates(taken); err != nil {
		return nil, err
	}
	if n := len(s.inEnv) + len(s.inFiles); n > secrets.MaxNames {
		return nil, fmt.Errorf("%w: too many secrets (%d, the limit is %d). Each placeholder in a template counts as "+
			"one", identity.ErrInvalid, n, secrets.MaxNames)
	}
	if err := s.parseReactions(); err != nil {
		return nil, err
	}
	if (len(taken) == 0 && f.OnChange != "warn") || (len(s.inFiles) == 0 && f.Dir != "") {
		return nil, fmt.Errorf("%w: a flag was given without a secret to apply to. --on-change requires --secret, "+
			"--secret-file or a template, and --secret-dir requires --secret-file or --template-file",
			identity.ErrInvalid)
	}
	if f.Spread != 0 && !slices.ContainsFunc(s.distinctReactions(), (*reaction).reachesProgram) {
		return nil, fmt.Errorf("%w: --spread requires --on-change exit or --on-change signal:NAME", identity.ErrInvalid)
	}
	s.stopping, s.held = make(chan struct{}), newHeldVersions()
	s.replacedEnded, s.outdatedEnded = make(chan string), make(chan string)
	s.newest = map[string]heldVersion{}
	s.env = secrets.NewSet(s.inEnv)
	s.folder = &secrets.Folder{Set: secrets.NewSet(s.inFiles), Mode: 0o600, DirMode: 0o700, Check: s.checkFolder}
	return s, nil
}

// warnOfFixedLogin says at the start what would otherwise show only when the program loses its database.
func (s *Supply) warnOfFixedLogin(log *slog.Logger) {
	i := slices.IndexFunc(s.inEnv, func(it secrets.Item) bool {
		return strings.HasPrefix(it.Name, secret.DatabasePrefix) && s.reactions[it.Name].action == actionWarn
	})
	if i >= 0 {
		log.Warn("the program will lose its database login at the database's --max-ttl, by default within an hour, "+
			"because environment variables cannot be updated. Add --on-change exit, or --on-change none for a short "+
			"job",
			"secret", s.inEnv[i].Name, "variable", variableOf(s.inEnv[i]))
	}
}

func memoryDir(named string) (string, error) {
	places := []string{named}
	if named == "" {
		places = []string{os.Getenv("XDG_RUNTIME_DIR"), "/dev/shm", os.TempDir()}
	}
	places = slices.DeleteFunc(places, func(dir string) bool { return dir == "" })
	for _, dir := range places {
		if ok, _ := durable.OnMemory(dir); ok && unix.Access(dir, unix.W_OK) == nil {
			return filepath.Abs(dir)
		}
	}
	return "", fmt.Errorf("%w: there is no writable tmpfs at %s, and secrets must not be written to disk. Give a "+
		"tmpfs directory with --secret-dir", identity.ErrInvalid, strings.Join(places, " or "))
}

// Orders delivers the signals that the program is to get.
func (s *Supply) Orders() <-chan os.Signal { return s.orders }

// Stopping is closed when the program must be stopped. Close then returns the reason.
func (s *Supply) Stopping() <-chan struct{} { return s.stopping }

// Start waits until ctx ends for all secrets, and returns the program's variables. It follows the secrets until Close.
func (s *Supply) Start(ctx context.Context, endpoint string, log *slog.Logger) ([]string, error) {
	names := secrets.NewSet(slices.Concat(s.inEnv, s.inFiles)).Names()
	if len(names) == 0 {
		return nil, nil
	}
	s.warnOfFixedLogin(log)
	if len(s.inFiles) > 0 { // also if this run is refused what the last one had
		sweep(s.flags.Dir, log)
	}
	client, err := Dial(endpoint)
	if err != nil {
		return nil, err
	}
	client.uses, client.callsHold = s.uses(), true
	following, cancel := context.WithCancel(context.WithoutCancel(ctx))
	s.log, s.cancel, s.client = log, cancel, client
	states := make(chan secrets.State)
	send := func(st secrets.State) {
		select {
		case states <- st:
		case <-following.Done():
		}
	}
	s.running.Go(func() {
		defer client.Close()
		if err := client.Follow(following, names, true, send); err != nil {
			for _, name := range names {
				send(secrets.State{Name: name, Err: err})
			}
		}
	})
	if err := s.await(ctx, states); err != nil {
		s.reportMissing(errors.Is(ctx.Err(), context.DeadlineExceeded))
		return nil, err
	}
	env, err := s.environment()
	if err != nil {
		return nil, err
	}
	s.given = s.values()
	s.noteGivenVersions()
	s.running.Go(func() { s.held.tell(following, client) })
	s.running.Go(func() { s.keep(following, states) })
	return env, nil
}

func (s *Supply) await(ctx context.Context, states <-chan secrets.State) error {
	notice := time.NewTimer(firstWaitNotice)
	defer notice.Stop()
	for {
		inEnv, inFiles := s.env.Missing(), s.folder.Missing()
		for _, err := range []error{inEnv, inFiles} {
			if err != nil && !secrets.Passing(err) {
				return err
			}
		}
		if inEnv == nil && inFiles == nil {
			return nil
		}
		select {
		case st := <-states:
			s.apply(st, false)
		case <-notice.C:
			s.log.Warn("still waiting for a secret", "reason", cmp.Or(inEnv, inFiles))
			notice.Reset(nextWaitNotice)
		case <-ctx.Done():
			return cmp.Or(inEnv, inFiles)
		}
	}
}

func (s *Supply) environment() (env []string, err error) {
	values := s.env.Values()
	for _, it := range onePerOutput(s.inEnv) {
		variable, value := variableOf(it), values[outputOf(it)]
		if bytes.IndexByte(value, 0) >= 0 {
			s.reportUnfit(it.Name)
			if it.Placeholder != nil {
				return nil, fmt.Errorf("%w: --template %s: a secret has a NUL byte, so it cannot be put in an "+
					"environment variable. Use the encoding base64 instead of raw", identity.ErrInvalid, variable)
			}
			return nil, fmt.Errorf("%w: secret %s has a NUL byte, so it cannot be put in an environment variable. "+
				"Use --secret-file",
				identity.ErrInvalid, it.Selector)
		}
		if len(variable)+len("=")+len(value) >= 32*os.Getpagesize() { // the kernel's MAX_ARG_STRLEN
			s.reportUnfit(it.Name)
			return nil, fmt.Errorf("%w: secret %s is too large for an environment variable (%d bytes). Use "+
				"--secret-file, or pick a field such as #url", identity.ErrInvalid, it.Selector, len(value))
		}
		env = append(env, variable+"="+string(value))
	}
	if len(s.inFiles) == 0 {
		return env, nil
	}
	if s.lock, err = makeFolder(s.flags.Dir); err != nil {
		s.reportWrite(err)
		return nil, err
	}
	s.folder.Dir, s.folder.Log, s.pathOwners = s.lock.Name(), s.log, ownersAlong(s.lock.Name())
	for _, it := range onePerOutput(s.inFiles) {
		env = append(env, variableOf(it)+"="+filepath.Join(s.folder.Dir, outputOf(it)))
	}
	_, err = s.folder.Sync()
	s.reportWrite(err)
	return env, err
}

func (s *Supply) order(sig os.Signal) {
	select {
	case s.orders <- sig:
	default: // the program has ended
	}
}

func (s *Supply) stop(why string) {
	if s.stopped == nil {
		s.stopped = fmt.Errorf("%w: the program was stopped, because %s. Start the program again",
			identity.ErrUnavailable, why)
		close(s.stopping)
	}
}

// Close removes the files. It returns an error if the Supply has stopped the program, so that a supervisor restarts it.
// It may be called again.
func (s *Supply) Close() error {
	s.cancel()
	s.running.Wait()
	if s.lock != nil {
		if err := s.folder.Remove(); err != nil {
			s.log.Error("the secrets' files could not be removed", "folder", s.folder.Dir, "error", err)
		}
		s.lock.Close()
		s.lock = nil
	}
	return s.stopped
}
