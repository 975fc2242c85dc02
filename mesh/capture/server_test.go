package capture

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

func wantText(t *testing.T, what string, got any, want string) {
	t.Helper()
	if text := fmt.Sprint(got); !strings.Contains(text, want) || want == "" && text != "" {
		t.Errorf("%s: %q, want %q", what, text, want)
	}
}

func TestHandover(t *testing.T) {
	pod, host := newSpace(t), newSpace(t)
	socket, _ := openSocket(t, newAgent(podA, host.path()), podA)
	stop := pod.startProxy()
	wantText(t, "the test before", pod.play("test", ""), "127.0.0.1:1 was not redirected")
	wantText(t, "as root", pod.play("root", socket), "cannot run as user 0")
	wantText(t, "the request", pod.play("request", socket), "")
	wantText(t, "the test", pod.play("test", ""), "")

	restarted, _ := openSocket(t, newAgent(podA, host.path()), podA)
	wantText(t, "after a restart", pod.play("request", restarted), "")
	other, _ := openSocket(t, newAgent(podB, host.path()), podB)
	wantText(t, "another pod in the namespace", pod.play("request", other), "redirect rules for another pod")
	wantText(t, "the test afterwards", pod.play("test", ""), "")

	pod.run("ip", "addr del ::1/128 dev lo", "-batch", "-")
	wantText(t, "without IPv6", pod.play("test", ""), "")
	stop()
	wantText(t, "without the proxy", pod.play("test", ""), "was not redirected")

	inside := must(identify(int(pod.file.Fd()), ""))
	for _, task := range must(filepath.Glob("/proc/self/task/*/ns/net")) {
		if id, _ := identify(unix.AT_FDCWD, task); id == inside {
			t.Errorf("%s has stayed in the pod's namespace", task)
		}
	}
}

func TestForeignNamespaces(t *testing.T) {
	pod, other, host := newSpace(t), newSpace(t), newSpace(t)
	agent := newAgent(podA, host.path())
	socket, _ := openSocket(t, agent, podA)
	wantText(t, "hostNetwork", host.play("request", socket), "uses the host's")
	wantText(t, "the host's", pod.play("hand over", socket, host.file), "uses the host's")
	wantText(t, "another pod's", pod.play("hand over", socket, other.file), "proxy does not run in")
	uts := must(os.Open("/proc/self/ns/uts"))
	defer uts.Close()
	wantText(t, "another kind", pod.play("hand over", socket, uts), "not a network namespace")
	wantText(t, "the agent's", other.as(0, func() error { return agent.checkNamespace(int(other.file.Fd()), nil) }),
		"the agent's own")
	foreign, _ := openSocket(t, agent, podB)
	wantText(t, "another pod's volume", pod.play("request", foreign), "cgroup does not belong to the pod")
	blind, _ := openSocket(t, newAgent(podA, filepath.Join(t.TempDir(), "absent")), podA)
	wantText(t, "the host's is not visible", pod.play("request", blind), "hostPID: true")
	for _, s := range []*space{pod, other, host} {
		wantText(t, "the rules", s.run("nft", "", "list", "ruleset"), "")
	}
}

func TestBadRequests(t *testing.T) {
	socket, _ := openSocket(t, newAgent(podA, t.TempDir()), podA)
	valid := string(must(json.Marshal(validRequest())))
	edit := func(old, new string) string { return strings.Replace(valid, old, new, 1) }
	for name, c := range map[string]struct {
		data        string
		descriptors int
		want        string
	}{
		"no namespace":     {valid, 1, "not a namespace"},
		"no descriptor":    {valid, 0, "exactly one file descriptor"},
		"two descriptors":  {valid, 2, "exactly one file descriptor"},
		"many descriptors": {valid, 200, "exactly one file descriptor"},
		"too long":         {valid + strings.Repeat(" ", maxMessage), 1, "longer than"},
		"no JSON":          {"GET /", 1, "reading the request"},
		"two requests":     {valid + valid, 1, "reading the request"},
		"a newer version":  {edit(`"version":1`, `"version":2,"new":1`), 1, "same release"},
		"an unknown field": {edit(`"version":1`, `"version":1,"new":1`), 1, "unknown field"},
		"root":             {edit("48100", "0"), 1, "cannot run as user 0"},
		"one port twice":   {edit("4811", "4812"), 1, "must all be different"},
		"a low port":       {edit("4811", "22"), 1, "must all be different"},
		"port 0 skipped":   {edit("[81]", "[0]"), 1, "skipped ports"},
		"too many skipped": {edit("[81]", "["+strings.Repeat("1,", maxSkipped)+"1]"), 1, "skipped ports"},
	} {
		r, w, err := os.Pipe()
		if err != nil {
			t.Fatal(err)
		}
		fds := make([]int, c.descriptors)
		for i := range fds {
			fds[i] = int(w.Fd())
		}
		wantText(t, name, send(t.Context(), socket, []byte(c.data), fds...), c.want)
		w.Close()
		r.SetDeadline(time.Now().Add(patience))
		if _, err := r.Read(make([]byte, 1)); err != io.EOF {
			t.Errorf("%s: the agent keeps a descriptor: %v", name, err)
		}
		r.Close()
	}
}

func TestCallerOutsideThePod(t *testing.T) {
	agent := newAgent("", t.TempDir())
	agent.podOf = (*attestor.Peer).PodUID
	socket, _ := openSocket(t, agent, podA)
	wantText(t, "the request", send(t.Context(), socket, []byte("{}")), "cgroup")
}

func TestSilentCaller(t *testing.T) {
	agent := newAgent(podA, t.TempDir())
	agent.readTimeout = time.Millisecond
	socket, _ := openSocket(t, agent, podA)
	conn := must(net.Dial("unix", socket))
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(patience))
	if _, err := io.ReadAll(conn); err != nil {
		t.Errorf("it is not sent away: %v", err)
	}
}

// A held goroutine stands for one that is closing a hostile descriptor.
func TestHeldRequestStallsNobodyElse(t *testing.T) {
	agent, held, release := newAgent(podB, t.TempDir()), make(chan struct{}, 1), make(chan struct{})
	defer close(release)
	held <- struct{}{}
	entered := make(chan struct{})
	agent.podOf = func(*attestor.Peer) (string, error) {
		select {
		case <-held:
			close(entered)
			<-release
		default:
		}
		return podB, nil
	}
	stalled, socket := openSocket(t, agent, podA)
	defer must(net.Dial("unix", stalled)).Close()
	<-entered
	other, _ := openSocket(t, agent, podB)
	wantText(t, "another pod", send(t.Context(), other, []byte("{}")), "exactly one file descriptor")
	if err := socket.Close(); err != nil {
		t.Error(err)
	}
	wantText(t, "after Close", send(t.Context(), stalled, []byte("{}")), "that the agent is running")
}

func TestOpenLimits(t *testing.T) {
	agent := newAgent(podA, t.TempDir())
	path, first := openSocket(t, agent, podA)
	if _, err := agent.Open(path+"2", podA, ""); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a second volume of a pod: %v", err)
	}
	_, err := agent.Open(path+strings.Repeat("x", 100), podB, "")
	wantText(t, "a long path", err, "shorter csi.dir")
	first.Close()
	if err := os.WriteFile(path, nil, 0o600); err != nil { // as left by a killed agent
		t.Fatal(err)
	}
	defer must(agent.Open(path, podA, "")).Close()
	first.Close()
	wantText(t, "opened again", send(t.Context(), path, []byte("{}")), "exactly one file descriptor")

	full := newAgent(podA, "")
	full.serving = maxSockets
	if _, err := full.Open(path+"2", podB, ""); !errors.Is(err, identity.ErrExhausted) {
		t.Errorf("beyond the limit: %v", err)
	}
}

func TestLargestRequestFits(t *testing.T) {
	r := request{version, 1<<32 - 2, 65533, 65534, 65535, nil, nil}
	for range maxSkipped {
		r.SkipInbound, r.SkipOutbound = append(r.SkipInbound, 65535), append(r.SkipOutbound, 65535)
	}
	if n := len(must(json.Marshal(r))); r.validate() != nil || n > maxMessage {
		t.Errorf("%d bytes, %v", n, r.validate())
	}
}

func FuzzParseRequest(f *testing.F) {
	f.Add(must(json.Marshal(validRequest())))
	f.Add([]byte(`{"version":2}`))
	f.Add([]byte(`{"version":1,"uid":4294967295,"skip_inbound":[65536]}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		r, err := parseRequest(data)
		if err != nil {
			return
		}
		again, err := parseRequest(must(json.Marshal(r)))
		if err != nil || !reflect.DeepEqual(r, again) || r.UID == 0 || r.Version != version {
			t.Fatalf("%+v, then %+v, %v", r, again, err)
		}
	})
}
