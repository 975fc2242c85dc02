package main

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"regexp"
	"slices"
	"sync"
)

// complaints is the log of many agents. It counts their warnings by kind, which says why a step was slow.
type complaints struct {
	mu     sync.Mutex
	counts map[string]int
	varies *regexp.Regexp
}

func newComplaints() *complaints {
	return &complaints{counts: map[string]int{}, varies: regexp.MustCompile(`[0-9][0-9.:]*|\s+`)}
}

// Enabled, Handle, WithAttrs and WithGroup are for package slog.
func (c *complaints) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelWarn }

// Handle counts a warning.
func (c *complaints) Handle(_ context.Context, r slog.Record) error {
	kind := r.Message
	r.Attrs(func(a slog.Attr) bool {
		if a.Key == "error" {
			kind += ": " + a.Value.String()
		}
		return true
	})
	kind = c.varies.ReplaceAllString(kind, " ")
	c.mu.Lock()
	defer c.mu.Unlock()
	c.counts[fmt.Sprintf("%.220s", kind)]++
	return nil
}

// WithAttrs ignores the attributes.
func (c *complaints) WithAttrs([]slog.Attr) slog.Handler { return c }

// WithGroup ignores the group.
func (c *complaints) WithGroup(string) slog.Handler { return c }

// take returns the n most frequent kinds since the last call, each with its count.
func (c *complaints) take(n int) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	kinds := slices.SortedFunc(maps.Keys(c.counts), func(a, b string) int {
		return cmp.Compare(c.counts[b], c.counts[a])
	})
	kinds = kinds[:min(n, len(kinds))]
	for i, k := range kinds {
		kinds[i] = fmt.Sprintf("%6d times: %s", c.counts[k], k)
	}
	clear(c.counts)
	return kinds
}
