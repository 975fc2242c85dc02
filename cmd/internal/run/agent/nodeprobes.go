package agent

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/attestor/tpm"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/workloadapi/csi"
)

// startTime lets the kubelet find the CSI driver, and the agent finish with its key file and the TPM.
const startTime = 30 * time.Second

// maxKeyFile leaves room for the bundle that the key file also holds.
const maxKeyFile = 16 << 20

// nodeProbe tries something that the agent would otherwise first use when a workload or a reboot depends on it.
type nodeProbe struct {
	what  string // completes "the agent cannot"
	after time.Duration
	try   func(context.Context) error
}

// nodeProbes lists what this configuration needs from the node. driver may be nil. Members ask for a machine's
// certificate themselves, and are told separately what the kernel lacks for the mesh.
func nodeProbes(c *config.Agent, workloads *attestor.Attestor, driver *csi.Driver) []nodeProbe {
	probes := []nodeProbe{{what: "attest all workloads", try: workloads.Probe}}
	add := func(what string, after time.Duration, try func() error) {
		probes = append(probes, nodeProbe{what, after, func(context.Context) error { return try() }})
	}
	// Any other agent may be meant to serve only its own user.
	if servesContainers := c.Attest.Kube != nil || c.Workload.Docker != nil; servesContainers && os.Geteuid() == 0 {
		add("attest the processes of other users", 0, checkPtrace)
	}
	if driver != nil {
		add("mount CSI volumes", 0, driver.TryMount)
		add("serve CSI volumes", startTime, driver.Ready)
	}
	// An agent that restarts with its saved SVID does not use its credential.
	if k := c.Attest.Kube; k != nil {
		add("read the token for its next attestation", 0, func() error {
			token, err := input.ReadToken(k.TokenPath)
			clear(token)
			return err
		})
	}
	// The agent creates the file, and runs without it if that fails. It reports a file without a key by itself.
	if c.KeyFile != "" && c.KeyFile != "none" && c.Attest.X509Pop == nil && c.Attest.TPM == nil {
		add("keep the key that readmits it after a reboot (key_file)", startTime, func() error {
			key, err := durable.ReadPrivateFile(c.KeyFile, maxKeyFile)
			clear(key)
			return err
		})
	}
	if t := c.Attest.TPM; t != nil {
		add("use the TPM for its next attestation", startTime, func() error {
			_, err := (&tpm.Prover{Device: t.Device}).KeyHash()
			return err
		})
	}
	return probes
}

func checkPtrace() error {
	var sets [2]unix.CapUserData
	err := unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &sets[0])
	if err == nil && sets[0].Effective&(1<<unix.CAP_SYS_PTRACE) == 0 {
		return errors.New("it lacks the capability CAP_SYS_PTRACE")
	}
	return nil
}

// runNodeProbes repeats each probe until it has succeeded once, and reports all faults whenever they change.
func runNodeProbes(ctx context.Context, probes []nodeProbe, log *slog.Logger, report func(faults []string)) {
	var mu sync.Mutex
	faults := make([]string, len(probes))
	record := func(i int, err error) {
		fault := ""
		if err != nil {
			fault = "cannot " + probes[i].what + ": " + err.Error()
		}
		mu.Lock()
		defer mu.Unlock()
		if faults[i] != fault {
			faults[i] = fault
			report(slices.DeleteFunc(slices.Clone(faults), func(f string) bool { return f == "" }))
		}
	}
	var running sync.WaitGroup
	for i, p := range probes {
		running.Go(func() {
			if !retry.Sleep(ctx, p.after) {
				return
			}
			task.Task{
				Name: "verify that the agent can " + p.what,
				Log:  log, Message: "the node lacks something that the agent will need: trying again",
				Backoff: retry.Backoff{Min: time.Second, Max: 15 * time.Second},
			}.Retry(ctx, func(ctx context.Context) error {
				err := p.try(ctx)
				record(i, err)
				return err
			})
		})
	}
	running.Wait()
}
