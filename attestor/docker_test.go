package attestor

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"countersign.io/countersign/identity"
)

var (
	webID   = strings.Repeat("a", 64)
	otherID = strings.Repeat("b", 64)
	imageID = strings.Repeat("c", 64)
)

// webJSON is what an engine says of a container, as far as the agent reads it.
func webJSON(id string, pid int) string {
	return fmt.Sprintf(`{"Id": %q, "Image": "sha256:%s", "State": {"Pid": %d}, "Config": {"Image": "web:1", "Labels":
		{"app": "web", "team": "payments", "tier": "front", "note": "a\nb", "password": "hunter2"}}}`, id, imageID, pid)
}

const imageJSON = `{"Config": {"Labels": {"team": "payments", "tier": "back"}}}`

func webAnswers() map[string]string {
	return map[string]string{
		"/containers/" + webID + "/json": webJSON(webID, 7), "/images/" + imageID + "/json": imageJSON,
	}
}

// fakeEngine serves the answers by path. The first process of every container has the given cgroups.
func fakeEngine(t *testing.T, answers map[string]string, first string) (*engine, *atomic.Int64) {
	t.Helper()
	dir, err := os.MkdirTemp("", "engine") // t.TempDir is too long for a socket's path
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	socket := filepath.Join(dir, "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	asked := new(atomic.Int64)
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		asked.Add(1)
		switch answer := answers[r.URL.Path]; answer {
		case "":
			http.NotFound(w, r)
		case "broken": // ErrorResponse in the Engine API's reference
			http.Error(w, `{"message": "layer does not exist"}`, http.StatusInternalServerError)
		case "redirect":
			http.Redirect(w, r, "/elsewhere", http.StatusFound)
		default:
			fmt.Fprint(w, answer)
		}
	})}
	go server.Serve(l)
	t.Cleanup(func() { server.Close() })
	e, err := newEngine(DockerConfig{Socket: socket, Labels: []string{"app", "team", "tier", "note", "absent"}},
		slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	e.cgroupsOf = func(int) ([]byte, error) { return []byte(first), nil }
	return e, asked
}

// The label team is the image's, note has a control character, and password is not configured.
func TestDockerSelectors(t *testing.T) {
	want := []identity.Selector{
		"docker:label:app:web", "docker:label:tier:front", "docker:image_id:web:1",
		identity.Selector("docker:image_config_digest:sha256:" + imageID),
	}
	for _, layout := range []string{
		"0::/system.slice/docker-ID.scope\n",
		"2:cpu:/docker/ID\n1:name=systemd:/docker/ID\n0::/system.slice/containerd.service\n",
		"0::/machine.slice/libpod-ID.scope/container\n",
		"0::/system.slice/web.service/libpod-payload-ID\n",
		"1:pids:/libpod_parent/libpod-ID\n0::/user.slice/user-0.slice/session-1.scope\n",
		"1:pids:/libpod_parent/" + otherID + "/libpod-ID\n", // in a pod of Podman
		"0::/../../system.slice/docker-ID.scope\n",
	} {
		first := strings.ReplaceAll(layout, "ID", webID)
		e, _ := fakeEngine(t, webAnswers(), first)
		// A container stays itself, whatever it names the cgroups below its own.
		for _, cgroups := range []string{first, strings.ReplaceAll(first, "\n", "/docker-"+imageID+".scope\n")} {
			if got, err := e.selectors(t.Context(), []byte(cgroups)); err != nil || !slices.Equal(got, want) {
				t.Errorf("%q: got %v, %v", cgroups, got, err)
			}
		}
	}
}

// With the containerd store, an image whose tag was rebuilt is 404 while its containers run (moby/moby#44624).
func TestDockerContainerOutlivesItsImage(t *testing.T) {
	cgroups, answers := "0::/docker/"+webID+"\n", webAnswers()
	delete(answers, "/images/"+imageID+"/json")
	e, _ := fakeEngine(t, answers, cgroups)
	want := []identity.Selector{ // no label: any of them may have come from the image
		"docker:image_id:web:1", identity.Selector("docker:image_config_digest:sha256:" + imageID),
	}
	if got, err := e.selectors(t.Context(), []byte(cgroups)); err != nil || !slices.Equal(got, want) {
		t.Errorf("got %v, %v; want %v", got, err, want)
	}
}

func TestDockerAsksOnceForAContainer(t *testing.T) {
	cgroups := "0::/docker/" + webID + "\n"
	e, asked := fakeEngine(t, webAnswers(), cgroups)
	for range 3 {
		if _, err := e.selectors(t.Context(), []byte(cgroups)); err != nil {
			t.Fatal(err)
		}
	}
	if n := asked.Load(); n != 2 {
		t.Errorf("%d requests, want one for the container and one for its image", n)
	}
}

func TestDockerRefusals(t *testing.T) {
	genuine := "1:pids:/docker/" + webID + "\n0::/docker/" + webID + "\n"
	containerPath := "/containers/" + webID + "/json"
	for name, c := range map[string]struct {
		cgroups string
		answers map[string]string
		edit    func(*engine)
		want    error // nil: a plain process
		says    string
	}{
		"a host process":    {cgroups: "0::/system.slice/a.service\n"},
		"Podman's monitor":  {cgroups: "0::/machine.slice/libpod-conmon-" + webID + ".scope\n"},
		"another engine's":  {cgroups: "0::/docker/" + otherID + "\n"},
		"a rootless one":    {cgroups: "0::/user.slice/user-1000.slice/user@1000.service/libpod-" + webID + ".scope\n"},
		"named like its ID": {cgroups: genuine, answers: map[string]string{containerPath: webJSON(otherID, 7)}},
		"an imitated cgroup": {
			cgroups: "0::/system.slice/ci.service/docker/" + webID + "\n",
			want:    identity.ErrUnauthenticated, says: "does not belong to that container",
		},
		"imitated in one hierarchy": {
			cgroups: "1:pids:/\n0::/docker/" + webID + "\n", want: identity.ErrUnauthenticated,
		},
		"a user's engine": {
			cgroups: genuine, edit: func(e *engine) { e.trusts = func(uint32) bool { return false } },
			want: identity.ErrUnavailable, says: "could forge container labels",
		},
		"no engine": {
			cgroups: genuine, edit: func(e *engine) { e.cfg.Socket += ".gone" },
			want: identity.ErrUnavailable, says: "workload.docker.socket",
		},
		"stopped": {
			cgroups: genuine, answers: map[string]string{containerPath: webJSON(webID, 0)},
			want: identity.ErrUnavailable, says: "not running",
		},
		"an image that cannot be read": {
			cgroups: genuine, answers: map[string]string{"/images/" + imageID + "/json": "broken"},
			want: identity.ErrUnavailable,
			says: `image: the container engine returned status 500 ("layer does not exist"`,
		},
		"a redirect": {
			cgroups: genuine, answers: map[string]string{containerPath: "redirect", "/elsewhere": webJSON(webID, 7)},
			want: identity.ErrUnavailable, says: "302",
		},
		"a huge answer": {
			cgroups: genuine,
			answers: map[string]string{containerPath: strings.Repeat(" ", maxEngineAnswer) + webJSON(webID, 7)},
			want:    identity.ErrUnavailable, says: "larger than",
		},
	} {
		answers := webAnswers()
		maps.Copy(answers, c.answers)
		e, _ := fakeEngine(t, answers, genuine)
		if c.edit != nil {
			c.edit(e)
		}
		got, err := e.selectors(t.Context(), []byte(c.cgroups))
		if got != nil || !errors.Is(err, c.want) || !strings.Contains(fmt.Sprint(err), c.says) {
			t.Errorf("%s: got %v, %v; want %v and %q", name, got, err, c.want, c.says)
		}
	}
}

func TestDockerTrustsOnlyRootAndItself(t *testing.T) {
	e, _ := fakeEngine(t, nil, "")
	if self := uint32(os.Geteuid()); !e.trusts(0) || !e.trusts(self) || e.trusts(self+1) {
		t.Error("it does not")
	}
}

// Whatever a process adds below its cgroups, its outermost container and that container's cgroup stay the same.
func FuzzContainerIDs(f *testing.F) {
	f.Add("/docker/"+webID, "libpod-"+otherID+".scope")
	f.Add("/user.slice/libpod-"+webID+".scope", "../x")
	f.Add("/../"+webID, webID)
	f.Fuzz(func(t *testing.T, path, below string) {
		if strings.Contains(path+below, "\n") {
			return
		}
		outer, inner := []byte("0::"+path+"\n"), []byte("0::"+path+"/"+below+"\n")
		ids := containerIDs(outer)
		if len(ids) == 0 {
			return
		}
		if !identity.IsContainerID(ids[0]) || containerIDs(inner)[0] != ids[0] ||
			!maps.Equal(cgroupsNamed(outer, ids[0]), cgroupsNamed(inner, ids[0])) {
			t.Fatalf("from %v to %v", ids, containerIDs(inner))
		}
	})
}

func TestPodContainers(t *testing.T) {
	token := filepath.Join(t.TempDir(), "token")
	writeFile(t, token, podToken(t, podA))
	place, p := at(Place{PodUID: podA, ContainerID: webID, TokenPath: token}), startCaller(t, callerOptions{}).peer()
	keys := map[string]bool{}
	for on, want := range map[bool]string{false: "", true: webID} {
		w, err := newAttestor(t, Config{Locate: place, PodContainers: on}).Attest(t.Context(), p)
		if err != nil || w.Evidence.ContainerID != want {
			t.Fatalf("with PodContainers %t: got %+v, %v", on, w, err)
		}
		keys[w.Key] = true
	}
	if len(keys) != 2 {
		t.Error("the setting does not change the workload's key")
	}
}
