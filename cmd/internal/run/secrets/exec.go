package secrets

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/workloadapi/secrets"
)

// The pauses before the log lines that say which secret the program waits for.
const firstWaitNotice, nextWaitNotice = 5 * time.Second, 10 * time.Second

var isVariable = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)

// Flags are those of exec that concern secrets.
type Flags struct {
	Env, Files []string // NAME=VARIABLE
	Dir        string   // empty: the first usual place that is a tmpfs
	OnChange   string
	Spread     time.Duration // the longest delay of OnChange for a new version

	Templates     []string // VARIABLE=TEXT
	TemplateFiles []string // VARIABLE=PATH
}

// Supply gives a program its secrets.
type Supply struct {
	flags          Flags
	log            *slog.Logger
	inEnv, inFiles []secrets.Item
	signal         unix.Signal // of --on-change signal:NAME
	orders         chan os.Signal
	stopping       chan struct{}
	client         *Client
	replacedEnded  chan string // see watchReplaced

	// Start owns these, then the goroutine that it starts, and then Close.
	env     *secrets.Set
	folder  *secrets.Folder
	lock    *os.File          // of the folder; nil: there is none
	given   map[string][]byte // the values that the program was last told of
	leases  map[string]lease  // the logins in the environment, by name
	login   string            // the login in the environment that ends first
	spread  spreader
	stopped error // why the program was told to end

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
	if name, ok := strings.CutPrefix(f.OnChange, "signal:"); ok {
		s.signal = unix.SignalNum("SIG" + strings.TrimPrefix(strings.ToUpper(name), "SIG"))
	}
	if s.signal == 0 && !slices.Contains([]string{"warn", "exit", "none"}, f.OnChange) {
		return nil, fmt.Errorf("%w: --on-change %q must be warn, exit, none, or a signal such as signal:HUP",
			identity.ErrInvalid, f.OnChange)
	}
	if (len(taken) == 0 && f.OnChange != "warn") || (len(s.inFiles) == 0 && f.Dir != "") {
		return nil, fmt.Errorf("%w: a flag was given without a secret to apply to. --on-change requires --secret, "+
			"--secret-file or a template, and --secret-dir requires --secret-file or --template-file",
			identity.ErrInvalid)
	}
	if f.Spread != 0 && s.signal == 0 && f.OnChange != "exit" {
		return nil, fmt.Errorf("%w: --spread requires --on-change exit or --on-change signal:NAME", identity.ErrInvalid)
	}
	s.stopping = make(chan struct{})
	s.spread, s.replacedEnded = newSpreader(f), make(chan string)
	s.env, s.folder = secrets.NewSet(s.inEnv), &secrets.Folder{Set: secrets.NewSet(s.inFiles), Mode: 0o600}
	return s, nil
}

// warnOfFixedLogin says at the start what would otherwise show only when the program loses its database.
func (s *Supply) warnOfFixedLogin(log *slog.Logger) {
	i := slices.IndexFunc(s.inEnv, func(it secrets.Item) bool {
		return strings.HasPrefix(it.Name, secret.DatabasePrefix)
	})
	if i >= 0 && s.flags.OnChange == "warn" {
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
	client.uses = s.uses()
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
		return nil, err
	}
	env, err := s.environment()
	if err != nil {
		return nil, err
	}
	s.given = s.values()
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
			s.env.Apply(st)
			s.folder.Apply(st)
			s.trackLogin(st, false)
			s.spread.noteVersion(st)
			s.spread.noteError(st, time.Now())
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
			if it.Placeholder != nil {
				return nil, fmt.Errorf("%w: --template %s: a secret has a NUL byte, so it cannot be put in an "+
					"environment variable. Use the encoding base64 instead of raw", identity.ErrInvalid, variable)
			}
			return nil, fmt.Errorf("%w: secret %s has a NUL byte, so it cannot be put in an environment variable. "+
				"Use --secret-file",
				identity.ErrInvalid, it.Selector)
		}
		if len(variable)+len("=")+len(value) >= 32*os.Getpagesize() { // the kernel's MAX_ARG_STRLEN
			return nil, fmt.Errorf("%w: secret %s is too large for an environment variable (%d bytes). Use "+
				"--secret-file, or pick a field such as #url", identity.ErrInvalid, it.Selector, len(value))
		}
		env = append(env, variable+"="+string(value))
	}
	if len(s.inFiles) == 0 {
		return env, nil
	}
	if s.lock, err = makeFolder(s.flags.Dir); err != nil {
		return nil, err
	}
	s.folder.Dir = s.lock.Name()
	for _, it := range onePerOutput(s.inFiles) {
		env = append(env, variableOf(it)+"="+filepath.Join(s.folder.Dir, outputOf(it)))
	}
	_, err = s.folder.Sync()
	return env, err
}

func (s *Supply) values() map[string][]byte {
	all := s.env.Values()
	maps.Copy(all, s.folder.Values())
	return all
}

// keep refreshes the files, and reacts to changes.
func (s *Supply) keep(ctx context.Context, states <-chan secrets.State) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		var st secrets.State
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		case name := <-s.replacedEnded:
			if s.spread.take() != "" {
				s.act(name)
			}
		case st = <-states:
			s.spread.noteError(st, time.Now())
			s.env.Apply(st)
			s.folder.Apply(st)
			s.trackLogin(st, true)
		}
		wait := s.env.Expire()
		var err error
		if s.folder.Dir != "" {
			var next time.Duration
			if next, err = s.folder.Sync(); err != nil {
				s.log.Error("the secrets' files are out of date: trying again", "error", err)
			}
			wait = min(wait, next)
		}
		if err == nil {
			s.react(ctx)
			if due, ok := s.spread.next(); ok {
				wait = min(wait, time.Until(due))
			}
		}
		s.spread.noteVersion(st)
		if s.login != "" && s.flags.OnChange != "none" && s.stopped == nil {
			end := s.leases[s.login].end()
			wait = min(wait, end.Wait())
			if end.Passed() || errors.Is(s.env.Why(s.login), identity.ErrDenied) {
				s.stop("the login " + s.login + " in its environment has expired or was revoked")
			}
		}
		timer.Reset(wait)
	}
}

// react does what --on-change says, if a value differs from the last one.
func (s *Supply) react(ctx context.Context) {
	was, now := s.given, s.values()
	s.given = now
	changed := ""
	seen := map[[2]string]bool{} // by output and secret
	for i, it := range slices.Concat(s.inEnv, s.inFiles) {
		old, had := was[it.Key]
		value, has := now[it.Key]
		if had == has && bytes.Equal(old, value) || s.flags.OnChange == "none" {
			continue
		}
		// A template can use one secret many times, and can still be incomplete because it lacks another.
		_, hadOutput := was[outputOf(it)]
		_, hasOutput := now[outputOf(it)]
		use := [2]string{outputOf(it), it.Name}
		if seen[use] || (!hadOutput && !hasOutput) {
			continue
		}
		seen[use] = true
		// Members spread the replacement of logins.
		if had && has && !strings.HasPrefix(it.Name, secret.DatabasePrefix) {
			s.postpone(ctx, it.Name)
		} else {
			changed = it.Name
		}
		switch inEnv := i < len(s.inEnv); {
		case !has && inEnv:
			s.log.Warn("a secret was withdrawn, but the program's environment still has it",
				"variable", variableOf(it), "reason", s.env.Why(it.Name))
		case !has:
			s.log.Warn("a secret was withdrawn, and its file removed",
				"variable", variableOf(it), "reason", s.folder.Why(it.Name))
		case inEnv && s.flags.OnChange != "exit":
			s.log.Warn("a secret has changed, but the program's environment has the old value. Restart the program, "+
				"or use --secret-file or --on-change exit", "secret", it.Name, "variable", variableOf(it))
		}
	}
	if due, ok := s.spread.next(); changed != "" || (ok && !time.Now().Before(due)) {
		s.act(cmp.Or(changed, s.spread.take()))
	}
}

// act stops or signals the program, unless no secret has changed.
func (s *Supply) act(changed string) {
	switch {
	case changed == "":
	case s.signal != 0:
		s.order(s.signal)
	case s.flags.OnChange == "exit":
		s.stop("secret " + changed + " has changed")
	}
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
