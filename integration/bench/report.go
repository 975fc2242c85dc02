package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"time"

	"countersign.io/countersign/integration/bench/gauge"
)

// machine is where and when the figures were taken, and what the same machine needs for the cryptography alone.
type machine struct {
	cpu, kernel, goVersion, commit string
	cores                          int
	memory                         string
	date                           time.Time
	took                           time.Duration
	load                           string // at the run's end
	steal                          float64
	sign, verify, create           time.Duration
}

func (b *bench) describe(ctx context.Context) machine {
	m := machine{
		date: b.started.UTC(), took: time.Since(b.started).Round(time.Second), cores: runtime.NumCPU(),
		goVersion: runtime.Version(),
	}
	m.cpu = field("/proc/cpuinfo", "model name")
	m.memory = field("/proc/meminfo", "MemTotal")
	if data, err := os.ReadFile("/proc/sys/kernel/osrelease"); err == nil {
		m.kernel = strings.TrimSpace(string(data))
	}
	if data, err := os.ReadFile("/proc/loadavg"); err == nil {
		m.load = strings.Join(strings.Fields(string(data))[:3], " ")
	}
	if out, err := exec.CommandContext(ctx, "git", "describe", "--tags", "--always", "--dirty").Output(); err == nil {
		m.commit = strings.TrimSpace(string(out))
	}
	m.steal = b.host.Stolen()
	m.sign, m.verify, m.create = gauge.Primitives()
	return m
}

func field(file, name string) string {
	data, err := os.ReadFile(file)
	if err != nil {
		return ""
	}
	for line := range strings.SplitSeq(string(data), "\n") {
		if k, v, ok := strings.Cut(line, ":"); ok && strings.TrimSpace(k) == name {
			return strings.TrimSpace(v)
		}
	}
	return ""
}

func (b *bench) print(w io.Writer, m machine) { fmt.Fprintf(w, "\n%s", b.page(m).render(b.rows)) }

func (m machine) String() string {
	return fmt.Sprintf("%s, %d cores, %s RAM, Linux %s, %s, %s, commit %s; run of %s, load average at its end %s, "+
		"%.1f %% of CPU time stolen by the host meanwhile",
		m.cpu, m.cores, m.memory, m.kernel, m.goVersion, m.date.Format("2006-01-02 15:04 MST"), m.commit,
		m.took, m.load, m.steal)
}

const preamble = `# Benchmarks

Written by ` + "`make bench`" + ` (` + "`go run ./integration/bench`" + `); do not edit. Real processes: members and agents as a user builds them,
three members unless a row says otherwise, on loopback and one disk, with the load on the same cores. CPU is the measured
process's own (user and system time from /proc/PID/stat), not the load's; memory is its resident set (VmRSS).
` + "`go run ./integration/bench -only KEY -update`" + ` measures some rows again and keeps the others. [SCALE.md](SCALE.md) has large fleets.

The reference is the field's leading workload identity server on one shared 2-core machine; what counts is CPU per operation and the
ratio to what the cryptography alone takes on the same machine. A figure of CPU per operation is the median of several samples.
A "sig" is the CPU time of one P-256 signature on the same cores at the same time, so that slow and fast machines compare.

`

// write puts this run's rows into the page, and keeps those of other runs that it has not measured.
func (b *bench) write(path string, m machine) error {
	old, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("reading the results of other runs: %w", err)
	}
	p := parsePage(string(old), b.rows)
	p.merge(b.page(m), b.rows, b.only.String())
	if err := os.WriteFile(path, []byte(preamble+p.render(b.rows)+methods), 0o644); err != nil {
		return fmt.Errorf("writing the results: %w", err)
	}
	b.say("wrote %s", filepath.Base(path))
	return nil
}

const methods = `
## How each row is measured

- X.509-SVID and JWT-SVID: eight callers, each with its own mTLS connection as an agent, ask one member, the leader, which also
  does a leader's work meanwhile. Every request shows a pod's service account token (ES256). The member has seen it before, as at a renewal,
  and remembers that its signature was good. The row of new tokens shows each one only once. Its unit is a verification by the standard
  library; in such a burst a member takes a faster way for ES256 (internal/fixedkey), but not for RS256.
- Entry created, deleted: from before the operator's call, at each member in turn, until the message has arrived on a stream that a
  workload holds open at a node agent. The workload has another identity all the time.
- New pod: 200 processes one after the other, each another pod: from before the connection to the agent's socket until the X.509-SVID
  is there. The process's own start is not counted.
- Agent start: package agent, in a process of its own, with 5,000 callers whose tokens lie in files and are new to all members, from before the node's
  attestation until the last caller has its SVID, its state kept on tmpfs. The memory for 5,000 is that process's 10 s later, every
  caller still waiting for updates (without the 5,000 connections that real callers would have); for 1 it is
  countersign-agent's with one open stream. A further start has callers that fetch once and leave. These figures precede the
  first garbage collection at rest, which maps some of the program's pages again.
- Workload API, cached: one caller, one connection: a new FetchX509SVID stream up to its first message, or a FetchJWTSVID call, again and again.
- Member memory: three members, 140 s after they have formed. With resources on, the leader follows a real API server and
  a WorkloadIdentity, the largest is sampled from 10 s to 140 s, and the program is a copy, as for the proxy's memory.
- Fleet: 5,000 agents (package agent in one process), each with its own attestation, mTLS connection, Sync stream and two
  workloads, renewing 30 times as often as with the default lifetimes.
- Fleet back: all members of that fleet are killed until every SVID has ended, two minutes, and started again; every agent attests anew. How long
  each workload waits counts from before the members' start. The members return with the default lifetimes, and at nice 10 so that
  the one process of all agents does not starve.
- Installing on Kubernetes: from before the chart is rendered and applied (by countersign install kube) until a pod that is created
  right after it has its SVID. Three members on one real node, which has the images already; a storage class provisions the volumes at once.
- Leader killed: SIGKILL, while writers at both other members try and try again; issuance goes on at both from before until
  after, and every call must succeed.
- Raft commits: 64 writers create entries by the admin socket of the leader, and of all three members. An acknowledged entry is on
  the disks of two members at least and readable at the member that took it. The writers keep their streams, as the controller
  does; for the last figure they make a gRPC call for each entry, as commands and remote admins do. They run with GOGC=800.
- 200 pods: a Deployment of them on a real node (API server, controllers, kubelet, containerd, runc, three members and the agent by the chart,
  all on the same cores): from the program's first statement until it has its X.509-SVID from the socket in its CSI volume. First with the
  volume as it is by default, which holds the container back until the identity is there; then with volumes that do not wait.
- WorkloadIdentities: 10,000 of them on a real API server, whose etcd does not sync, are there before the controller starts, which has a
  process and an SVID of its own. Until all say Ready; then 30 are changed and 30 deleted, one after the other, each until a member,
  in turn, has its entry so. In detail: the controller at rest, its restart, and as many resources again while it runs.
- Flatness: the rows "batch 50" and "entry created" again in three clusters, with 1,000, 10,000 and 100,000 entries of other workloads.
  They run side by side and take turns: 24 of half a second for the leader's CPU, which is added up with its time between the turns,
  and 40 of 12 new entries, with the agent at the leader. Background work of one cluster delays all three, so the
  push shows growth on a change's own way only. The snapshot that loading makes due falls into the turns in some runs.
- Proxy, CPU: a client, an outbound proxy, an inbound proxy and a program. The load alternates between two countersign-agent processes and
  two of the installed HAProxy, with one thread each, the same SVIDs, mutual TLS 1.3 and AES-128-GCM. HAProxy has its default buffers of
  16 KiB, checks the chain but no name, and records nothing. The agent's and members' CPU for our records is not counted. ghostunnel's
  figures are quoted from an earlier run on another machine, where HAProxy took 3.5-4.3 ms, 3.3-4.1 s and 84-108 us.
- Proxy, new connection: one round trip on each. A relay ends TLS between the two proxies, allows or prevents resumption for both products,
  and checks that they use X25519. In a full handshake our proxy finds the peer's chain in its cache; it still verifies the peer's signature.
- Proxy, round trip and request: 100 bytes each way, or an HTTP/1.1 GET with an answer of 100 bytes, on connections that were opened
  before. Within a sample the products take 20 turns each. In both only the inbound end parses HTTP.
- Proxy memory: the larger end, right after each connection has carried one round trip. HTTP is not parsed. The program is
  a copy, written in pieces of 32 KiB as an installer does: the kernel maps more of a file that the linker has just written.
- Deny: from before the operator's call, at each member in turn, until the client behind the outbound proxy reads the reset.
- Decision: in the benchmark's own process. All rules have one destination, half of the sources are prefixes, and a third are HTTP rules.
- Mesh: real Kubernetes with kube-proxy, one member, one node. The same client and server run in a strict namespace and in one without
  the label, and take turns: one GET at a time through a Service, with an answer of 100 bytes. The 5,000 pods pass the webhook and have
  addresses and EndpointSlices, but do not run.
`
