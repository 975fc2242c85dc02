package attestor

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"

	lru "github.com/hashicorp/golang-lru/v2"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/peercred"
)

// The docker: selectors come from the API of Docker or Podman. A caller could try to forge them in three ways:
//
//   - It runs the engine. A rootless engine says whatever its user likes, so only a socket on which root or the agent's
//     own user listens is believed.
//   - It names a cgroup of its own after a real container. So the caller must be in the very cgroup that holds the
//     container's first process.
//   - It puts the label into the image. An engine copies an image's labels to its containers, so a label that the image
//     has too is not reported.

const (
	maxEngineAnswer = 4 << 20
	maxEngineConns  = 4
	maxContainers   = 4096 // cached
	// maxNesting is how many IDs of one cgroup path are looked up. Podman may put its pod's before the container's.
	maxNesting = 2
)

// DockerConfig says where the container engine is, and which labels are reported.
type DockerConfig struct {
	Socket string   // the path of Docker's or Podman's API socket
	Labels []string // keys; other labels may hold secrets, and stay on the machine
}

// engine asks a container engine about callers.
type engine struct {
	cfg  DockerConfig
	log  *slog.Logger
	http *http.Client
	// known is by container ID. What it holds never changes, so running containers outlast an outage of the engine.
	known *lru.Cache[string, *container]

	// Tests replace these.
	trusts    func(uid uint32) bool
	cgroupsOf func(pid int) ([]byte, error)
}

// container is immutable.
type container struct {
	cgroups   map[string]string // see cgroupsNamed
	selectors []identity.Selector
}

func newEngine(cfg DockerConfig, log *slog.Logger) (*engine, error) {
	known, err := lru.New[string, *container](maxContainers)
	if err != nil {
		return nil, fmt.Errorf("creating the cache of containers: %w", err)
	}
	e := &engine{
		cfg: cfg, log: log, known: known,
		trusts:    func(uid uint32) bool { return uid == 0 || int(uid) == os.Geteuid() },
		cgroupsOf: func(pid int) ([]byte, error) { return os.ReadFile("/proc/" + strconv.Itoa(pid) + "/cgroup") },
	}
	e.http = &http.Client{
		// Without idle connections, an engine that systemd starts on demand can end again.
		Transport:     &http.Transport{DialContext: e.dial, MaxConnsPerHost: maxEngineConns, DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	return e, nil
}

func (e *engine) dial(ctx context.Context, _, _ string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", e.cfg.Socket)
	if err != nil {
		return nil, err
	}
	cred, err := peercred.Of(conn)
	if err == nil && !e.trusts(cred.Uid) {
		err = fmt.Errorf("the socket is served by user %d, who could forge container labels. Use the socket of a "+
			"container engine that runs as root", cred.Uid)
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}

// selectors returns the selectors of the container that a process with these cgroups is in, or none if the engine has
// no such container. If the engine cannot say, the caller gets an error and not an identity with fewer selectors.
func (e *engine) selectors(ctx context.Context, cgroups []byte) ([]identity.Selector, error) {
	ids := containerIDs(cgroups)
	for _, id := range ids { // outermost first: a container may name the cgroups below its own as it likes
		c, ok := e.known.Get(id)
		if !ok {
			var err error
			if c, err = e.inspect(ctx, id); errors.Is(err, errNotInEngine) {
				continue
			} else if err != nil {
				return nil, e.explain(id, err)
			}
			e.known.Add(id, c)
		}
		if !maps.Equal(c.cgroups, cgroupsNamed(cgroups, id)) {
			return nil, fmt.Errorf(
				"%w: the calling process appears to be in container %.12s, but its cgroup does not belong to that "+
					"container. Start the process through the container engine",
				identity.ErrUnauthenticated, id)
		}
		return c.selectors, nil
	}
	return nil, nil
}

func (e *engine) explain(id string, err error) error {
	if u, ok := errors.AsType[*url.Error](err); ok {
		err = u.Err // the URL is made up
	}
	return fmt.Errorf("%w: cannot ask the container engine at %s (workload.docker.socket) about container %.12s: %v",
		identity.ErrUnavailable, e.cfg.Socket, id, err)
}

var errNotInEngine = errors.New("not found in the container engine")

// inspection is the part that we read of the Engine API's answers about a container or an image.
type inspection struct {
	ID     string `json:"Id"`
	Image  string // the ID of a container's image
	State  struct{ Pid int }
	Config struct {
		Image  string
		Labels map[string]string
	}
}

func (e *engine) inspect(ctx context.Context, id string) (*container, error) {
	got, err := e.get(ctx, "containers", id)
	if err != nil {
		return nil, err
	}
	if got.ID != id { // the engine also finds containers by name
		return nil, errNotInEngine
	}
	var first []byte
	if got.State.Pid > 0 {
		if first, err = e.cgroupsOf(got.State.Pid); err != nil {
			return nil, fmt.Errorf("reading the cgroups of the container's main process: %w", err)
		}
	}
	c := &container{cgroups: cgroupsNamed(first, id)}
	if len(c.cgroups) == 0 {
		return nil, errors.New("cannot find the container's cgroup. Either the container is not running, or its main " +
			"process is not in a cgroup named after the container's ID")
	}
	imageID := strings.TrimPrefix(got.Image, "sha256:")
	if !identity.IsContainerID(imageID) { // Podman can run a folder instead of an image
		imageID = ""
	}
	labels, err := e.ownLabels(ctx, got, imageID)
	if err != nil {
		return nil, err
	}
	all := labels
	if imageID != "" {
		all = append(all, identity.SelectorDockerImage+":"+got.Config.Image,
			identity.SelectorDockerDigest+":sha256:"+imageID)
	}
	for _, text := range all {
		sel, err := identity.ParseSelector(text)
		if err != nil { // the error would quote the value
			e.log.Warn("skipped a container selector because the label or image name is too long or has control "+
				"characters",
				"container", id, "selector", identity.Selector(text).Name())
			continue
		}
		c.selectors = append(c.selectors, sel)
	}
	return c, nil
}

// ownLabels returns, as selectors, the configured labels that the container did not inherit from its image.
func (e *engine) ownLabels(ctx context.Context, c *inspection, imageID string) (out []string, err error) {
	keys := slices.DeleteFunc(slices.Clone(e.cfg.Labels), func(key string) bool {
		_, has := c.Config.Labels[key]
		return !has
	})
	image := new(inspection)
	if len(keys) > 0 && imageID != "" {
		image, err = e.get(ctx, "images", imageID)
		// Docker's containerd store drops an image's record when its tag is rebuilt, while containers still run it.
		if errors.Is(err, errNotInEngine) {
			e.log.Warn("ignored a container's labels because its image was deleted and inherited labels cannot be "+
				"detected; recreate the container", "container", c.ID, "labels", keys)
			return nil, nil
		}
		if err != nil {
			return nil, fmt.Errorf("inspecting the container's image: %w", err)
		}
	}
	for _, key := range keys {
		value := c.Config.Labels[key]
		if inherited, ok := image.Config.Labels[key]; ok && inherited == value {
			e.log.Warn("ignored a container label because it is inherited from the image, whose author controls it",
				"container", c.ID, "label", key)
			continue
		}
		out = append(out, identity.SelectorDockerLabel+":"+key+":"+value)
	}
	return out, nil
}

func (e *engine) get(ctx context.Context, kind, id string) (*inspection, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://engine/"+kind+"/"+id+"/json", nil)
	if err != nil {
		return nil, err
	}
	resp, err := e.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	switch resp.StatusCode {
	case http.StatusOK:
	case http.StatusNotFound:
		return nil, errNotInEngine
	default:
		var refusal struct{ Message string }
		_ = json.NewDecoder(io.LimitReader(resp.Body, maxEngineAnswer)).Decode(&refusal) // the status says enough
		return nil, fmt.Errorf("the container engine returned status %d (%.300q). See the engine's log",
			resp.StatusCode, refusal.Message)
	}
	out := new(inspection)
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxEngineAnswer)).Decode(out); err != nil {
		return nil, fmt.Errorf("the response is not a valid Docker API response, or is larger than %d bytes: %w",
			maxEngineAnswer, err)
	}
	return out, nil
}

// engineCgroups yields the hierarchy and the names on the path of each line of a /proc/PID/cgroup. It omits the cgroups
// of users' sessions: root's engine puts no container there, and a user may name them freely.
func engineCgroups(cgroups []byte) func(yield func(hierarchy string, names []string) bool) {
	return func(yield func(string, []string) bool) {
		for line := range bytes.Lines(cgroups) {
			parts := strings.SplitN(strings.TrimSuffix(string(line), "\n"), ":", 3)
			if len(parts) != 3 {
				continue
			}
			names := strings.Split(parts[2], "/")
			outermost := slices.IndexFunc(names, func(n string) bool { return n != "" && n != ".." })
			if outermost >= 0 && names[outermost] != "user.slice" && !yield(parts[0], names) {
				return
			}
		}
	}
}

// containerOf returns the container ID in a cgroup's name, or "". Podman has "payload" where it shares a unit's cgroup.
func containerOf(name string) string {
	if m := isContainer.FindStringSubmatch(strings.Replace(name, "libpod-payload-", "libpod-", 1)); m != nil {
		return m[1]
	}
	return ""
}

// containerIDs returns the first IDs that the cgroups are named after, outermost first.
func containerIDs(cgroups []byte) (ids []string) {
	for _, names := range engineCgroups(cgroups) {
		for _, name := range names {
			if id := containerOf(name); id != "" && len(ids) < maxNesting && !slices.Contains(ids, id) {
				ids = append(ids, id)
			}
		}
	}
	return ids
}

// inOtherContainer reports whether a process runs in a container that is not the agent's. If the agent runs in the same
// container, that container is its machine.
func inOtherContainer(cgroups []byte) bool {
	ids := containerIDs(cgroups)
	if len(ids) == 0 {
		return false
	}
	own, _ := os.ReadFile("/proc/self/cgroup") // an agent that cannot tell is in no container
	return !slices.Equal(ids, containerIDs(own))
}

// cgroupsNamed returns, by hierarchy, the path of the outermost cgroup that is named after the container.
func cgroupsNamed(cgroups []byte, id string) map[string]string {
	out := map[string]string{}
	for hierarchy, names := range engineCgroups(cgroups) {
		if i := slices.IndexFunc(names, func(name string) bool { return containerOf(name) == id }); i >= 0 {
			out[hierarchy] = strings.Join(names[:i+1], "/")
		}
	}
	return out
}
