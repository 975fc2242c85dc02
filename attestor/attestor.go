// Package attestor collects evidence about a caller. It is the agent's half of attestation. The members' half, which
// verifies evidence, is in attestor/kube and attestor/node.
//
// A caller is a Peer: a process that is pinned by a pidfd before anything is read from /proc, so that a reused PID is
// never mistaken for it. Its cgroups say where it runs. There are two kinds of evidence:
//
//   - For a process in a pod, the evidence is the pod's service account token for our audience. The agent reads it
//     inside the caller's root and follows no link out of that root. The token must be bound to the pod that the
//     caller's cgroup names. A pod without a token has no identity and is never treated as a plain process. Anyone who
//     may run code in the pod, as any user, has the pod's identity.
//   - For a plain process, the evidence comes from the kernel: unix:uid, unix:gid, unix:user, unix:group, unix:path,
//     and if configured unix:sha256, systemd:unit and the supplementary groups. A container engine adds the docker:
//     selectors (see docker.go). The agent only asserts these selectors. They prove nothing to a member that does not
//     trust this agent for them.
//
// unix:path and unix:sha256 do not prove that the program behaves as its author intended. A user who may run a program
// may also preload a library into it, trace it, or connect first, pass the connection on and then execute the program.
// An entry should therefore name a user (unix:uid) whose processes are all trusted, or a systemd unit, which an
// ordinary user cannot choose. Path and hash narrow that down further.
//
// A path is reported only if the agent's host has the caller's own file there, because anyone can put anything at
// /usr/bin/x in a private mount namespace. The unit is taken from the cgroup path, which only systemd controls above a
// unit. The agent does not ask systemd.
//
// A process keeps its attested path and hash for as long as it runs the same file (see program), even if an upgrade
// replaces the file on disk. A process that is first attested after its file was replaced has no unix:path.
//
// After collecting the evidence, the agent checks the process again. It discards the evidence if the process has exited
// or has executed another program.
package attestor

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/time/rate"

	"countersign.io/countersign/identity"
)

// Defaults of Config.
const (
	DefaultTokenPath    = "/var/run/secrets/countersign.io/token"
	DefaultMaxHashBytes = 256 << 20
	DefaultTimeout      = 10 * time.Second
)

// Config configures an Attestor. The zero value is valid.
type Config struct {
	// TokenPath is where pods have their token, absolute, inside their own root. Default: DefaultTokenPath.
	TokenPath string
	// SHA256 adds unix:sha256, the hash of the caller's executable. Each version of a file is read once, which
	// costs about a second of one processor per GiB.
	SHA256 bool
	// MaxHashBytes is the size above which an executable is not hashed. Default: DefaultMaxHashBytes.
	MaxHashBytes int64
	// Systemd adds systemd:unit to plain processes.
	Systemd bool
	// SupplementaryGroups adds unix:supplementary_gid and unix:supplementary_group to plain processes outside
	// containers.
	SupplementaryGroups bool
	// Docker adds the docker: selectors to processes in that engine's containers. Default: none.
	Docker *DockerConfig
	// PodContainers adds the container's ID to the evidence of a process in a pod.
	PodContainers bool
	// Timeout is how long one attestation may wait for file systems and user databases. Default: DefaultTimeout.
	Timeout time.Duration
	// Locate determines where a caller runs. Default: by its cgroups. It decides which pod a caller belongs to, so only
	// tests and a development agent that simulates pods replace it.
	Locate func(*Peer) (Place, error)
	// Now is the clock. Default: time.Now.
	Now func() time.Time
	// Log receives the reasons for incomplete evidence. Default: discard.
	Log *slog.Logger
}

// Attestor collects evidence. Its methods may be called concurrently.
type Attestor struct {
	cfg       Config
	names     names
	directory directory
	hasher    *hasher
	programs  programs
	gate      gate
	engine    *engine // nil without Config.Docker
	// warnings limits the log lines that a caller can cause by connecting again and again.
	warnings rate.Sometimes
}

// Workload is one attested caller.
type Workload struct {
	// Key identifies the workload in 64 hex digits. Callers with the same pod, container and selectors have the same
	// Key, in every run of the agent. It does not depend on the token. For a volume it is a VolumeKey.
	Key         string
	PodUID      string // empty: a plain process
	ContainerID string // may be empty
	// Evidence belongs to the caller of Attest, which calls Wipe as soon as it has used the token.
	Evidence identity.Evidence
	// Unanswered is set if a name is identity.UnknownName because the name service has failed, and not because it knows
	// none. It wraps identity.ErrUnavailable.
	Unanswered error
	// Partial is set if the caller may have a selector that the agent could not find, as in an outage of LDAP. An
	// identity that the caller then lacks need not have been withdrawn.
	Partial bool
}

// Wipe zeroes the token and drops it. The rest of the Workload remains good.
func (w *Workload) Wipe() {
	clear(w.Evidence.Token)
	w.Evidence.Token = nil
}

// Func attests one particular caller, such as the peer of a held connection, anew on each call. The code that calls it
// owns the Workload; see Workload.Evidence.
type Func func(context.Context) (*Workload, error)

// New checks the configuration. It starts nothing.
func New(cfg Config) (*Attestor, error) {
	cfg.TokenPath = cmp.Or(cfg.TokenPath, DefaultTokenPath)
	if !filepath.IsAbs(cfg.TokenPath) {
		return nil, fmt.Errorf("%w: the service account token path %q must be an absolute path inside the pod",
			identity.ErrInvalid, cfg.TokenPath)
	}
	cfg.MaxHashBytes = cmp.Or(cfg.MaxHashBytes, DefaultMaxHashBytes)
	cfg.Timeout = cmp.Or(cfg.Timeout, DefaultTimeout)
	if cfg.MaxHashBytes < 0 || cfg.Timeout < 0 {
		return nil, fmt.Errorf("%w: the workload attestor has a negative setting (size limit for hashing "+
			"executables: %d bytes, timeout: %v)",
			identity.ErrInvalid, cfg.MaxHashBytes, cfg.Timeout)
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	cfg.Log = cmp.Or(cfg.Log, slog.New(slog.DiscardHandler))
	h, err := newHasher(cfg.MaxHashBytes, cfg.Now, cfg.Log)
	if err != nil {
		return nil, err
	}
	cache, err := lru.New[nameKey, name](1024)
	if err != nil {
		return nil, fmt.Errorf("creating the cache of user and group names: %w", err)
	}
	programs, err := newPrograms()
	if err != nil {
		return nil, err
	}
	a := &Attestor{cfg: cfg, names: names{now: cfg.Now, cache: cache}, hasher: h, programs: programs}
	if a.directory, err = newDirectory(cfg.Now); err != nil {
		return nil, err
	}
	a.warnings.First, a.warnings.Interval = 20, time.Second
	if cfg.Docker != nil {
		if a.engine, err = newEngine(*cfg.Docker, cfg.Log); err != nil {
			return nil, err
		}
	}
	return a, nil
}

// location is where a caller runs, and the files of /proc that show it. One attestation reads each of them once.
type location struct {
	Place
	cgroups []byte
	main    thread
}

// locate locates the caller by the cgroups of its main thread. A main thread that exits while other threads live on
// appears at the root of all version 1 hierarchies (cgroups(7)), so a pod's process could pass for a plain one. We
// therefore read the exiting flag after the cgroups, and do not read the cgroups again.
//
// The flag is not enough, because another thread can take the main thread's place by executing the same program. So
// the root also has to be confirmed by the process's cpuset, which exiting does not hide. The kubelet gives every pod
// its own cpuset.
//
// Neither check replaces the other. The new thread inherits the PID and the start time, so nothing in /proc shows that
// two reads saw the same thread. docs/reference/threat-model.md says what remains without a cpuset.
func (a *Attestor) locate(p *Peer) (at location, err error) {
	if at.cgroups, err = p.cgroups(); err != nil {
		return location{}, err
	}
	if at.main, err = p.mainThread(); err != nil {
		return location{}, err
	}
	if at.main.exiting {
		return location{}, fmt.Errorf("the main thread of process %d is exiting: %w", p.pid, ErrPeerChanged)
	}
	if err := p.confirmCpusetRoot(at.cgroups); err != nil {
		return location{}, err
	}

	if a.cfg.Locate != nil {
		at.Place, err = a.cfg.Locate(p)
	} else {
		at.Place, err = parseCgroups(at.cgroups)
	}
	return at, err
}

// Attest collects the evidence of one caller. The caller of Attest owns it and calls Wipe.
//
// Errors: ErrPeerChanged when the process has exited or executed another program, at any time before Attest
// returns; identity.ErrDenied when a pod has no token; identity.ErrUnauthenticated when the evidence
// contradicts itself (a token of another pod, a device in the token's place, cgroups that disagree);
// identity.ErrUnavailable when trying again is right, or the agent lacks privileges.
func (a *Attestor) Attest(ctx context.Context, p *Peer) (*Workload, error) {
	w, err := a.collect(ctx, p)
	if err != nil {
		return nil, fmt.Errorf("attesting process %d of user %d: %w", p.pid, p.uid, err)
	}
	// This check proves that all the evidence came from one process running one program.
	if err := p.Unchanged(); err != nil {
		w.Wipe()
		return nil, fmt.Errorf("attesting process %d of user %d: %w", p.pid, p.uid, err)
	}
	return w, nil
}

func (a *Attestor) collect(ctx context.Context, p *Peer) (*Workload, error) {
	if err := p.Unchanged(); err != nil {
		return nil, err
	}
	place, err := a.locate(p)
	if err != nil {
		return nil, err
	}
	path, err := p.exePath()
	if err != nil {
		return nil, err
	}
	ofContainer, err := a.containerSelectors(ctx, p, place)
	if err != nil {
		return nil, err
	}
	var groups []uint32
	var omittedGroups bool
	if a.cfg.SupplementaryGroups && place.PodUID == "" && len(ofContainer) == 0 {
		if groups, omittedGroups, err = a.supplementaryGroups(p, place.cgroups); err != nil {
			return nil, err
		}
	}
	seen, err := a.inspect(ctx, p, place, path, groups)
	if err != nil {
		return nil, err
	}
	w := &Workload{PodUID: place.PodUID, ContainerID: place.ContainerID}
	if place.PodUID == "" {
		w.Unanswered = a.addDirectoryNames(ctx, p, place, &seen)
	}
	w.Evidence.Token = seen.token
	if place.PodUID != "" {
		uid, err := tokenPodUID(seen.token)
		if err == nil && uid != place.PodUID {
			err = fmt.Errorf("%w: the caller runs in pod %s, but its service account token belongs to pod %q",
				identity.ErrUnauthenticated, place.PodUID, uid)
		}
		if err != nil {
			w.Wipe()
			return nil, err
		}
	}
	if a.cfg.PodContainers {
		w.Evidence.ContainerID = place.ContainerID
	}
	selectors := append(a.selectors(p, place.Place, seen), ofContainer...)
	if omittedGroups {
		selectors = append(selectors, identity.OmittedGroups)
	}
	w.Evidence.Selectors = identity.SortSelectors(selectors)
	w.Key = workloadKey(w)

	lacksHash := a.cfg.SHA256 && seen.sha256 == ""
	lostPath := seen.path == "" && strings.HasSuffix(path, deletedMark)
	w.Partial = lacksHash || lostPath || slices.ContainsFunc(selectors, identity.Selector.IsUnknown)
	return w, nil
}

// addDirectoryNames asks the name service for the names that the findings lack. It returns Workload.Unanswered.
func (a *Attestor) addDirectoryNames(ctx context.Context, p *Peer, place location, s *findings) (unanswered error) {
	ctx, cancel := context.WithTimeout(ctx, a.cfg.Timeout)
	defer cancel()
	unanswered = a.directory.addNames(ctx, p, place, s)
	if unanswered != nil { // no member hears the cause, so the agent's log is the only record
		a.warnings.Do(func() {
			a.cfg.Log.Warn("cannot look up the name of a caller's user or group",
				"pid", p.pid, "uid", p.uid, "error", unanswered)
		})
	}
	return unanswered
}

// containerSelectors returns the docker: selectors of a caller outside pods.
func (a *Attestor) containerSelectors(ctx context.Context, p *Peer, place location) ([]identity.Selector, error) {
	if a.engine == nil || place.PodUID != "" {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, a.cfg.Timeout)
	defer cancel()
	sel, err := a.engine.selectors(ctx, place.cgroups)
	if err != nil { // no member hears of this caller, so the agent's log is the only record
		a.warnings.Do(func() {
			a.cfg.Log.Warn("rejected a caller because its container could not be verified",
				"pid", p.pid, "uid", p.uid, "error", err)
		})
	}
	return sel, err
}

// selectors returns the selectors that the agent itself asserts. In a pod it omits the names of users and units,
// because the host's names do not apply there. A pod's path refers to the pod's own image.
func (a *Attestor) selectors(p *Peer, place Place, s findings) []identity.Selector {
	var out []identity.Selector
	add := func(name, value string) {
		if value == "" {
			return
		}
		sel, err := identity.ParseSelector(name + ":" + value)
		if err != nil {
			a.cfg.Log.Debug("skipped a process attribute that is not a valid selector value",
				"selector", name, "pid", p.pid, "error", err)
			return
		}
		out = append(out, sel)
	}
	add("unix:uid", strconv.FormatUint(uint64(p.uid), 10))
	add("unix:gid", strconv.FormatUint(uint64(p.gid), 10))
	add("unix:user", s.user)
	add("unix:group", s.group)
	for gid, name := range s.groups {
		add(identity.SelectorExtraGID, strconv.FormatUint(uint64(gid), 10))
		add(identity.SelectorExtraGroup, name)
	}
	add("unix:sha256", s.sha256)
	add("unix:path", s.path)
	if a.cfg.Systemd && place.PodUID == "" {
		add("systemd:unit", place.Unit)
	}
	return out
}

// workloadKey hashes each part with its length before it, so that parts cannot be shifted into each other.
func workloadKey(w *Workload) string {
	h := sha256.New()
	part := func(s string) {
		h.Write(binary.BigEndian.AppendUint32(nil, uint32(len(s))))
		h.Write([]byte(s))
	}
	part("countersign workload 1")
	part(w.PodUID)
	part(w.ContainerID)
	for _, s := range w.Evidence.Selectors {
		part(string(s))
	}
	if w.Evidence.ContainerID != "" { // so that the setting takes effect for identities that an agent has saved
		part("container")
	}
	return hex.EncodeToString(h.Sum(nil))
}
