//! AES-256-XTS over sectors of 512 bytes, with the sector's number as the tweak: dm-crypt's `aes-xts-plain64`.
//!
//! A sector that is stored as zeros reads as zeros, so holes and trims work. No plaintext encrypts to that, except by a chance of 2^-4096.
//!
//! The crate `xts-mode` passes AES one block at a time, and reaches about a third of this speed.

use aes::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use aes::{Aes256, Block};
use csnap_proto::blob::is_zero;

pub const SECTOR_BYTES: usize = 512;

const BLOCK_BYTES: usize = 16;

/// So many sectors go through AES in one call, which keeps its pipeline full.
const BATCH: usize = 8;

/// The key of the data, and then that of the tweaks.
pub type DataKey = [u8; 64];

#[derive(derive_more::Debug)]
#[debug("Cipher")]
pub struct Cipher {
    data: Aes256,
    tweak: Aes256,
}

impl Cipher {
    pub fn new(key: &DataKey) -> Self {
        let [data, tweak] = [0, 1].map(|half| Aes256::new(&key.as_chunks::<32>().0[half].into()));
        Self { data, tweak }
    }

    /// Whole sectors, which begin at `offset` of the volume.
    pub fn encrypt(&self, offset: u64, sectors: &mut [u8]) {
        self.apply(offset, sectors, |blocks| self.data.encrypt_blocks(blocks));
    }

    pub fn decrypt(&self, mut offset: u64, mut sectors: &mut [u8]) {
        let is_hole = |sector: &[u8]| sector[..BLOCK_BYTES] == [0; BLOCK_BYTES] && is_zero(sector);
        while !sectors.is_empty() {
            let is_data = !is_hole(&sectors[..SECTOR_BYTES]);
            let alike = sectors
                .chunks(SECTOR_BYTES)
                .take(BATCH)
                .take_while(|sector| is_hole(sector) != is_data)
                .count();
            let (run, rest) = sectors.split_at_mut(alike * SECTOR_BYTES);
            if is_data {
                self.apply(offset, run, |blocks| self.data.decrypt_blocks(blocks));
            }
            (offset, sectors) = (offset + run.len() as u64, rest);
        }
    }

    fn apply(&self, offset: u64, sectors: &mut [u8], aes: impl Fn(&mut [Block])) {
        assert!(
            (offset | sectors.len() as u64).is_multiple_of(SECTOR_BYTES as u64),
            "only whole sectors are encrypted"
        );
        let mut masks = [0; BATCH * SECTOR_BYTES];
        let firsts = (offset / SECTOR_BYTES as u64..).step_by(BATCH);
        for (batch, first) in sectors.chunks_mut(masks.len()).zip(firsts) {
            let mut tweaks: [Block; BATCH] =
                std::array::from_fn(|nth| u128::from(first + nth as u64).to_le_bytes().into());
            self.tweak.encrypt_blocks(&mut tweaks);
            for (sector, tweak) in
                masks[..batch.len()].as_chunks_mut::<SECTOR_BYTES>().0.iter_mut().zip(tweaks)
            {
                let mut mask = u128::from_le_bytes(tweak.into());
                for block in sector.as_chunks_mut::<BLOCK_BYTES>().0 {
                    *block = mask.to_le_bytes();
                    mask = (mask << 1) ^ ((mask.cast_signed() >> 127).cast_unsigned() & 0x87);
                }
            }
            let xor = |batch: &mut [u8]| batch.iter_mut().zip(&masks).for_each(|(byte, mask)| *byte ^= mask);
            xor(batch);
            aes(Block::slice_as_chunks_mut(batch).0);
            xor(batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_computes_vector_10_of_ieee_1619() {
        let key = "2718281828459045235360287471352662497757247093699959574966967627\
                   3141592653589793238462643383279502884197169399375105820974944592";
        let cipher = Cipher::new(&hex::FromHex::from_hex(key).unwrap());
        let mut sector = Vec::from_iter((0..=255).cycle().take(SECTOR_BYTES));
        cipher.encrypt(0xff * 512, &mut sector);
        assert_eq!(hex::encode(&sector[..16]), "1c3b3a102f770386e4836c99e370cf9b");
        assert_eq!(hex::encode(&sector[496..]), "c4f36ffda9fcea70b9c6e693e148c151");
    }

    #[test]
    fn holes_stay_zeros_between_sectors_that_were_encrypted_in_other_pieces() {
        let (cipher, start) = (Cipher::new(&std::array::from_fn(|at| u8::try_from(at).unwrap())), 5 << 40);
        let mut plain = Vec::from_iter((0..=250).cycle().take(30 * SECTOR_BYTES));
        let mut stored = plain.clone();
        for (piece, offset) in stored.chunks_mut(3 * SECTOR_BYTES).zip((start..).step_by(3 * SECTOR_BYTES)) {
            cipher.encrypt(offset, piece);
        }
        for hole in [0, 9, 10, 29] {
            for bytes in [&mut plain, &mut stored] {
                bytes[hole * SECTOR_BYTES..][..SECTOR_BYTES].fill(0);
            }
        }
        cipher.decrypt(start, &mut stored);
        assert_eq!(stored, plain);
    }
}
