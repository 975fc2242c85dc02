package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"countersign.io/countersign/internal/footprint"
)

// cgroups makes a memory cgroup for each member, as a kubelet does for a pod. It changes no other cgroup.
type cgroups struct {
	parent string // the folder in which they are made
	v2     bool
	limit  int // MiB
	made   []string
}

// findCgroups chooses the parent. root is "/", except in tests.
//
// In version 1 it is this process's own cgroup, so whatever limits the run also limits its members. Version 2 gives a
// controller only to the children of a cgroup without processes, so there it is usually the one above.
func findCgroups(root string, limit int) (*cgroups, error) {
	own, err := os.ReadFile(filepath.Join(root, "proc/self/cgroup"))
	if err != nil {
		return nil, err
	}
	groups := footprint.Cgroups(string(own))
	mount := filepath.Join(root, "sys/fs/cgroup")
	if group, ok := groups["memory"]; ok {
		return &cgroups{parent: filepath.Join(mount, "memory", group), limit: limit}, nil
	}
	for _, group := range []string{groups[""], filepath.Dir(groups[""])} {
		given, _ := os.ReadFile(filepath.Join(mount, group, "cgroup.subtree_control"))
		if slices.Contains(strings.Fields(string(given)), "memory") {
			return &cgroups{parent: filepath.Join(mount, group), v2: true, limit: limit}, nil
		}
	}
	return nil, errors.New("neither this process's cgroup nor its parent gives the memory controller to its children")
}

// try makes and removes a cgroup, to find out before a long run whether this process may.
func (c *cgroups) try() error {
	_, err := c.add("trial")
	return errors.Join(err, c.remove())
}

// add makes a cgroup without swap. It returns the command prefix that runs a program in it from its first instruction.
func (c *cgroups) add(name string) (wrap []string, err error) {
	dir := filepath.Join(c.parent, fmt.Sprintf("cs-bench-%d-%s", os.Getpid(), name))
	if err := os.Mkdir(dir, 0o755); err != nil {
		return nil, fmt.Errorf("making a cgroup: %w", err)
	}
	c.made = append(c.made, dir)
	bytes := strconv.Itoa(c.limit << 20)
	// Only the first file must exist. The others depend on the kernel's support for swap, and on other controllers.
	settings := [][2]string{
		{"memory.limit_in_bytes", bytes}, {"memory.memsw.limit_in_bytes", bytes}, {"memory.swappiness", "0"},
	}
	if c.v2 { // where a cgroup also shares out CPU time, the nice value of its process has no effect
		settings = [][2]string{
			{"memory.max", bytes}, {"memory.swap.max", "0"}, {"cpu.weight.nice", strconv.Itoa(niceSteps)},
		}
	}
	for i, s := range settings {
		file := filepath.Join(dir, s[0])
		if _, err := os.Stat(file); i > 0 && errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err := os.WriteFile(file, []byte(s[1]), 0o644); err != nil {
			return nil, fmt.Errorf("setting up a cgroup: %w", err)
		}
	}
	return []string{"/bin/sh", "-ec", `echo $$ > "$0/cgroup.procs"; exec "$@"`, dir}, nil
}

// usage returns the highest peak of a cgroup in MiB, page cache included, and how many processes the kernel has killed
// in them for lack of memory. The peak is 0 if the kernel keeps none.
func (c *cgroups) usage() (peak float64, kills int, err error) {
	peakFile, eventsFile := "memory.max_usage_in_bytes", "memory.oom_control"
	if c.v2 {
		peakFile, eventsFile = "memory.peak", "memory.events"
	}
	for _, dir := range c.made {
		text, _ := os.ReadFile(filepath.Join(dir, peakFile))
		bytes, _ := strconv.ParseFloat(strings.TrimSpace(string(text)), 64)
		peak = max(peak, bytes/(1<<20))

		var n int
		if text, err = os.ReadFile(filepath.Join(dir, eventsFile)); err == nil {
			_, count, _ := strings.Cut(string(text), "oom_kill ")
			_, err = fmt.Sscan(count, &n)
		}
		if err != nil {
			return 0, 0, fmt.Errorf("reading the OOM kills of %s: %w", dir, err)
		}
		kills += n
	}
	return peak, kills, nil
}

// remove removes the cgroups. Their processes must have ended.
func (c *cgroups) remove() (err error) {
	for _, dir := range c.made {
		err = errors.Join(err, os.Remove(dir))
	}
	c.made = nil
	return err
}
