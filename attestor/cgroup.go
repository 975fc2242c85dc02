package attestor

import (
	"bytes"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
)

// Place is where a process runs, as the kernel tells it. The zero Place is a plain process in no unit.
type Place struct {
	PodUID      string // as the API server writes it; empty: not in a pod
	ContainerID string // 64 hex digits; empty outside of pods, and where the runtime names no container
	Unit        string // of systemd, such as "nginx.service"; empty: none, or a pod
	TokenPath   string // where this pod's token is; empty: Config.TokenPath
}

const (
	// podUID matches a UID from the API server (RFC 9562), or the manifest hash that the kubelet uses for a static pod.
	podUID      = `[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}|[0-9a-f]{32}`
	containerID = `[0-9a-f]{64}`
)

var (
	isPodUID = regexp.MustCompile(`^(?:` + podUID + `)$`)
	// cgroupfs driver: the ID alone, with CRI-O "crio-" before it; systemd driver: RUNTIME-ID.scope.
	// crio-conmon-ID.scope is CRI-O's monitor, which is not in the container.
	isContainer = regexp.MustCompile(`^(?:cri-containerd-|containerd-|crio-|docker-|libpod-)?(` + containerID +
		`)(?:\.scope)?$`)
	isUnit = regexp.MustCompile(`^[a-zA-Z0-9:_.\\@-]+\.(?:service|scope)$`)

	atCpusetRoot = regexp.MustCompile(`cpuset(?:,[^:]*)?:/\n`)
)

// CgroupsOf reads /proc/PID/cgroup without pinning the process, so the result may be that of a later owner of the PID.
// It is good enough for accounting, but proves nothing.
func CgroupsOf(pid int) ([]byte, error) {
	return readProcFile(unix.AT_FDCWD, "/proc/"+strconv.Itoa(pid)+"/cgroup")
}

// InPod reports whether a /proc/PID/cgroup names a pod that the kubelet can have created. It excludes cgroups below a
// user's systemd, which that user can name freely. The result is good enough for accounting, but proves nothing.
func InPod(cgroups []byte) bool {
	place, err := parseCgroups(cgroups)
	return err == nil && place.PodUID != "" && !bytes.Contains(cgroups, []byte("/user.slice/"))
}

// parseCgroups reads a /proc/PID/cgroup (cgroups(7)): one line for each version 1 hierarchy and one for
// version 2, ID:CONTROLLERS:PATH.
//
// A process may be allowed to make cgroups below its own, and to name them as it likes, but never above. So
// in each path the outermost pod counts, a pod's cgroup whose UID cannot be read is an error and not passed
// over, and all hierarchies that name a pod must name the same pod and container. A plain process that
// imitates a pod gains nothing: it would have to show that pod's token.
func parseCgroups(data []byte) (Place, error) {
	var place Place
	refuse := func(format string, args ...any) (Place, error) {
		return Place{}, fmt.Errorf("%w: reading the caller's cgroups: "+format,
			append([]any{identity.ErrUnauthenticated}, args...)...)
	}
	lines, systemd := 0, false
	for line := range strings.Lines(string(data)) {
		_, rest, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ":")
		controllers, path, _ := strings.Cut(rest, ":")
		if !strings.HasPrefix(path, "/") {
			return refuse("invalid line %q (expected ID:CONTROLLERS:PATH)", line)
		}
		lines++
		here, err := parseCgroupPath(path)
		if err != nil {
			return refuse("%v", err)
		}
		switch {
		case here.PodUID == "":
		case place.PodUID == "":
			place.PodUID, place.ContainerID = here.PodUID, here.ContainerID
		case here.PodUID != place.PodUID || here.ContainerID != place.ContainerID:
			return refuse("cannot identify the caller's container. One of its cgroups is in pod %s container %q, but "+
				"another in pod %s container %q. Check /proc/PID/cgroup of the calling process",
				place.PodUID, place.ContainerID, here.PodUID, here.ContainerID)
		}
		// systemd's own hierarchy is name=systemd where there is one, else version 2. Where both are, a container
		// may be left in its runtime's unit on version 2.
		if controllers == "name=systemd" || (controllers == "" && !systemd) {
			place.Unit, systemd = here.Unit, controllers != ""
		}
	}
	if lines == 0 {
		return refuse("the file is empty")
	}
	if place.PodUID != "" {
		place.Unit = ""
	}
	return place, nil
}

// parseCgroupPath finds the outermost pod of one path, or else the outermost systemd unit. Seen from inside
// a private cgroup namespace, as an agent's own pod may have, a path starts with one "/.." for each level
// between that namespace's root and the nearest common ancestor.
func parseCgroupPath(path string) (Place, error) {
	names := strings.Split(strings.TrimPrefix(path, "/"), "/")
	outside := false
	for len(names) > 0 && names[0] == ".." {
		names, outside = names[1:], true
	}
	for i, name := range names {
		name, inner, joined := strings.Cut(name, ":") // SLICE:RUNTIME:CONTAINER, where the drivers do not agree
		uid, ok := podOf(name, names[:i])
		if !ok {
			continue
		}
		if !isPodUID.MatchString(uid) {
			return Place{}, fmt.Errorf("%q looks like a pod's cgroup, but %q is not a valid pod UID", path, uid)
		}
		place := Place{PodUID: uid}
		if joined {
			_, inner, _ = strings.Cut(inner, ":")
		} else if i+1 < len(names) {
			inner = names[i+1]
		}
		if m := isContainer.FindStringSubmatch(inner); m != nil {
			place.ContainerID = m[1]
		}
		return place, nil
	}
	// This may be a container of the agent's own pod, which must not pass for a process of the host.
	if outside && len(names) > 0 && isContainer.MatchString(names[0]) {
		return Place{}, fmt.Errorf(
			"cannot locate the container %q, because the agent has a cgroup namespace of its own. Give the agent's "+
				"container the host's: \"cgroup: host\" in Compose, or --cgroupns=host for Docker and Podman. On "+
				"Kubernetes, run workloads outside the agent's own pod", path)
	}
	return Place{Unit: unitOf(names)}, nil
}

// podOf reports whether a cgroup is one that the kubelet makes for a pod, and what stands in it for the UID.
//
//	systemd driver:  [ROOT-]kubepods[-QOS]-podUID.slice, with _ for the - of the UID
//	cgroupfs driver: podUID, within kubepods, burstable or besteffort
//
// With the cgroupfs driver a private cgroup namespace can hide what a pod's cgroup is in, so there a
// well-formed name alone is enough.
func podOf(name string, outer []string) (uid string, ok bool) {
	if _, rest, found := strings.Cut(name, "kubepods"); found {
		if rest, found = strings.CutSuffix(rest, ".slice"); found {
			if _, uid, found = strings.Cut(rest, "-pod"); found {
				return strings.ReplaceAll(uid, "_", "-"), true
			}
		}
	}
	uid, ok = strings.CutPrefix(name, "pod")
	if !ok {
		return "", false
	}
	if isPodUID.MatchString(uid) {
		return uid, true
	}
	within := ""
	if len(outer) > 0 {
		within = outer[len(outer)-1]
	}
	return uid, within == "kubepods" || within == "burstable" || within == "besteffort"
}

// unitOf returns the outermost service or scope. Below that, a user's systemd or the program itself can name cgroups
// freely.
func unitOf(names []string) string {
	for _, name := range names {
		if strings.HasSuffix(name, ".slice") {
			continue
		}
		// systemd puts _ before a unit's name that would clash with a file of the cgroup file system.
		if name = strings.TrimPrefix(name, "_"); isUnit.MatchString(name) {
			return name
		}
		return ""
	}
	return ""
}
