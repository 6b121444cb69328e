import java.util.Arrays;

/**
 * Avro's binary encoding, straight-line: no generic records, as the processor's compiled codecs. Strings stay the UTF-8
 * bytes that they are; a null long is NULL, a null enum -1, null bytes null.
 */
final class Wire {
    static final long NULL = Long.MIN_VALUE;

    private Wire() {}

    /** Reads a value. Bytes that do not decode raise an IndexOutOfBoundsException or IllegalArgumentException. */
    static final class Reader {
        private final byte[] bytes;
        private int at;

        Reader(byte[] bytes, int at) {
            this.bytes = bytes;
            this.at = at;
        }

        long number() {
            long value = 0;
            for (int shift = 0; shift < 70; shift += 7) {
                byte part = bytes[at++];
                value |= (long) (part & 0x7f) << shift;
                if (part >= 0) {
                    return (value >>> 1) ^ -(value & 1);
                }
            }
            throw new IllegalArgumentException("a number of more than ten bytes");
        }

        int position(int symbols) {
            long value = number();
            if (value < 0 || value >= symbols) {
                throw new IllegalArgumentException("no such symbol");
            }
            return (int) value;
        }

        boolean isPresent() {
            return position(2) == 1;
        }

        long numberOrNull() {
            return isPresent() ? number() : NULL;
        }

        int positionOrNull(int symbols) {
            return isPresent() ? position(symbols) : -1;
        }

        byte[] bytes() {
            long length = number();
            if (length < 0 || length > bytes.length - at) {
                throw new IllegalArgumentException("longer than what there is");
            }
            at += (int) length;
            return Arrays.copyOfRange(bytes, at - (int) length, at);
        }

        byte[] bytesOrNull() {
            return isPresent() ? bytes() : null;
        }

        boolean flag() {
            byte value = bytes[at++];
            if (value != 0 && value != 1) {
                throw new IllegalArgumentException("no boolean");
            }
            return value == 1;
        }

        void endWith(byte[] rest) {
            if (!Arrays.equals(bytes, at, bytes.length, rest, 0, rest.length)) {
                throw new IllegalArgumentException("other bytes are left over");
            }
        }
    }

    /** Writes a value; used again and again. */
    static final class Writer {
        private byte[] bytes = new byte[4096];
        private int at;

        Writer begin(byte[] header) {
            at = 0;
            return raw(header);
        }

        byte[] finished() {
            return Arrays.copyOf(bytes, at);
        }

        private void room(int more) {
            if (at + more > bytes.length) {
                bytes = Arrays.copyOf(bytes, Math.max(2 * bytes.length, at + more));
            }
        }

        Writer raw(byte[] part) {
            room(part.length);
            System.arraycopy(part, 0, bytes, at, part.length);
            at += part.length;
            return this;
        }

        Writer number(long value) {
            room(10);
            long rest = (value << 1) ^ (value >> 63);
            while ((rest & ~0x7fL) != 0) {
                bytes[at++] = (byte) (rest & 0x7f | 0x80);
                rest >>>= 7;
            }
            bytes[at++] = (byte) rest;
            return this;
        }

        Writer numberOrNull(long value) {
            return value == NULL ? number(0) : number(1).number(value);
        }

        Writer positionOrNull(int value) {
            return value < 0 ? number(0) : number(1).number(value);
        }

        Writer bytes(byte[] value) {
            return number(value.length).raw(value);
        }

        Writer bytesOrNull(byte[] value) {
            return value == null ? number(0) : number(1).bytes(value);
        }

        Writer flag(boolean value) {
            room(1);
            bytes[at++] = (byte) (value ? 1 : 0);
            return this;
        }
    }
}
