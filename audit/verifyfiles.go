package audit

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/textfile"
)

// VerifyDir checks the files of a member's folder, which may be in use.
func VerifyDir(dir string, c VerifyConfig) (Report, error) {
	c.Whole = true
	v := NewVerifier(c)
	var newest uint64 // the last file at the time it was read; at is the position in it
	var at readPosition
	for next := uint64(1); ; {
		files, err := listFiles(dir)
		if err != nil {
			return Report{}, fmt.Errorf("verifying %s: %w", dir, err)
		}
		files = slices.DeleteFunc(files, func(first uint64) bool { return first < next })
		if len(files) == 0 || len(files) == 1 && files[0] == newest {
			break // otherwise the member has rotated meanwhile, and may first have appended to this file
		}
		if next = files[0]; next != newest {
			at = readPosition{}
		}
		if at, err = v.ownFile(dir, next, at, len(files) == 1); err != nil {
			return Report{}, err
		}
		if newest = next; len(files) > 1 {
			next++
		}
	}
	if names, err := os.ReadDir(dir); err == nil {
		for _, n := range names {
			if strings.HasSuffix(n.Name(), fileSuffix+damagedSuffix) ||
				strings.HasSuffix(n.Name(), fileSuffix+archiveSuffix+damagedSuffix) {
				v.fault(Fault{File: n.Name(), Kind: Unreadable, Detail: "the member found this file damaged and " +
					"renamed it"})
			}
		}
	}
	if err := v.AllowRetention(func() (uint64, error) { return firstRecord(dir) }); err != nil {
		return Report{}, fmt.Errorf("verifying %s: %w", dir, err)
	}
	return v.Done(), nil
}

// ownFile checks a member's file in whichever form it has. A missing file is no error: retention may have deleted it.
func (v *Verifier) ownFile(dir string, first uint64, at readPosition, last bool) (readPosition, error) {
	path := filepath.Join(dir, fileName(first))
	at, err := v.file(path, at, last)
	if errors.Is(err, fs.ErrNotExist) {
		at, err = v.file(path+archiveSuffix, at, last) // in the order of openLogFile
	}
	if errors.Is(err, fs.ErrNotExist) {
		return at, nil
	}
	return at, err
}

// firstRecord returns the number of the first record in a member's folder, or 0. It reads the record, because nothing
// vouches for a file's name.
func firstRecord(dir string) (uint64, error) {
	files, err := listFiles(dir)
	v := NewVerifier(VerifyConfig{Whole: true})
	for ; err == nil && len(files) > 0 && !v.begun; files = files[1:] {
		_, err = v.ownFile(dir, files[0], readPosition{}, true)
	}
	return v.r.First, err
}

// VerifyFiles checks files, plain or compressed, in the order of their records.
func VerifyFiles(paths []string, c VerifyConfig) (Report, error) {
	v := NewVerifier(c)
	for i, path := range paths {
		if _, err := v.file(path, readPosition{}, i == len(paths)-1); err != nil {
			return Report{}, err
		}
	}
	return v.Done(), nil
}

func (v *Verifier) file(path string, at readPosition, last bool) (readPosition, error) {
	f, err := os.OpenFile(path, os.O_RDONLY|durable.NoFollow|syscall.O_NONBLOCK, 0)
	if err != nil {
		return at, fmt.Errorf("verifying the log: %w", err)
	}
	defer f.Close()
	name, read := filepath.Base(path), v.plainFile
	// A member goes by the name alone. Only a copy may have lost it.
	if strings.HasSuffix(name, archiveSuffix) || !v.c.Whole && beginsAsArchive(f) {
		read = v.compressedFile
	}
	if at, err = read(name, f, at); err != nil {
		return at, err
	}
	if v.r.Torn > 0 && !last {
		v.fault(Fault{
			File: name, Seq: v.last.seq + 1, Kind: Altered,
			Detail: "the file ends in the middle of a line, although it is not the newest file",
		})
		v.junk = true
	}
	return at, nil
}

func (v *Verifier) plainFile(name string, f *os.File, at readPosition) (readPosition, error) {
	var lines io.Reader = f
	if info, err := f.Stat(); err == nil && info.Mode().IsRegular() {
		end, err := dataEnd(f)
		if err != nil {
			return at, fmt.Errorf("verifying the log: %w", err)
		}
		lines = io.NewSectionReader(f, at.offset, max(0, end-at.offset))
	}
	if !v.c.Whole {
		var err error
		if lines, err = v.decodeCopy(name, f, lines); err != nil {
			return at, err
		}
	}
	return v.read(name, lines, at)
}

func beginsAsArchive(f io.ReaderAt) bool {
	start := make([]byte, len(frameMagic))
	_, err := f.ReadAt(start, 0)
	return err == nil && string(start) == frameMagic
}

// compressedFile checks the lines and the summary of each block. After a damaged block it continues with the next.
func (v *Verifier) compressedFile(name string, f *os.File, at readPosition) (readPosition, error) {
	v.r.Torn = 0
	unreadable := func(err error) error {
		damage, is := errors.AsType[damageError](err)
		if !is {
			return fmt.Errorf("verifying the log: %w", err)
		}
		v.fault(Fault{File: name, Seq: v.last.seq + 1, Kind: Unreadable, Detail: damage.Error()})
		return nil
	}
	info, err := f.Stat()
	if err != nil {
		return at, unreadable(err)
	}
	a, err := openArchive(f, info.Size())
	if err != nil {
		return at, unreadable(err)
	}
	for _, e := range (&logFile{archive: a}).extents(at.offset, a.size()) {
		fault := Fault{File: name, Line: at.lines + 1, Seq: v.last.seq + 1, Kind: Misindexed}
		if at, err = v.read(name, io.NewSectionReader(a, e.from, e.size()), at); err == nil {
			err = a.checkSummary(e.from)
		}
		if errors.Is(err, errMisindexed) {
			fault.To, fault.Detail = v.last.seq, err.Error()
			v.fault(fault)
		} else if err != nil {
			if err := unreadable(err); err != nil {
				return at, err
			}
			at.offset = e.to
		}
	}
	return at, nil
}

// decodeCopy converts a log that the > of Windows PowerShell saved. It passes any other log unchanged. lines is the
// file without the zeros at its end, or the file itself if that is a pipe.
func (v *Verifier) decodeCopy(name string, f *os.File, lines io.Reader) (io.Reader, error) {
	in := bufio.NewReader(lines)
	head, _ := in.Peek(2) // a read error comes again at the next read
	if string(head) == "{\x00" || string(head) == "\x00{" {
		return nil, fmt.Errorf("%s is UTF-16 without a byte-order mark. Save it as UTF-8", name)
	}
	if !textfile.IsUTF16(head) {
		return in, nil
	}

	v.r.Resaved = true
	if lines == io.Reader(f) {
		return textfile.NewReader(in), nil
	}
	return textfile.NewReader(f), nil // the last byte may be a zero that belongs to the text
}

// Hash returns a line's hash in hex, as the next record holds it.
func Hash(line []byte) string {
	h := sha256.Sum256(bytes.TrimSuffix(line, []byte{'\n'}))
	return hex.EncodeToString(h[:])
}
