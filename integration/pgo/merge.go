package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/google/pprof/profile"
)

// merge adds up the profiles in the files.
func merge(files []string) (*profile.Profile, error) {
	if len(files) == 0 {
		return nil, errors.New("no program has written a profile")
	}
	var all []*profile.Profile
	for _, file := range files {
		data, err := os.ReadFile(file)
		if err != nil {
			return nil, err
		}
		p, err := profile.ParseData(data)
		if err != nil {
			return nil, fmt.Errorf("reading %s: %w", file, err)
		}
		all = append(all, reduce(p))
	}
	return profile.Merge(all)
}

// reduce keeps what the compiler reads: the two innermost frames of each sample, with their functions' names and lines.
// So the result is small, and says nothing about the machine that made it.
func reduce(p *profile.Profile) *profile.Profile {
	samples := slices.DeleteFunc(p.Sample, ofProfiler)
	for _, s := range samples {
		*s = profile.Sample{Location: s.Location[:min(len(s.Location), 2)], Value: s.Value[:1]}
	}
	for _, l := range p.Location {
		l.Mapping, l.Address = nil, 0
	}
	for _, f := range p.Function {
		f.Filename, f.SystemName = "", ""
	}
	return &profile.Profile{
		SampleType: p.SampleType[:1], PeriodType: p.PeriodType, Period: p.Period,
		Sample: samples, Location: p.Location, Function: p.Function,
	}
}

// ofProfiler reports whether a sample was taken while a profile was being written.
func ofProfiler(s *profile.Sample) bool {
	return slices.ContainsFunc(s.Location, func(l *profile.Location) bool {
		return len(l.Line) > 0 && strings.HasPrefix(l.Line[0].Function.Name, "runtime/pprof.")
	})
}
